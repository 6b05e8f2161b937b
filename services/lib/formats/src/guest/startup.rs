//! The start and shutdown order of guests: `startup: order=1,up=30,down=60`.
//!
//! Guests start by ascending order, those without one last. Those of one order start together, beginning with the lowest VMID,
//! except that `up` delays all guests after its own. They shut down in the reverse order.

use std::time::Duration;

use quorate_types::Vmid;

use crate::syntax::property::{Properties, PropertyError};

/// The longest delay, in seconds: a day.
const DELAY_MAX: u64 = 86_400;

/// The value of `startup`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Startup {
    /// The position; `None` is after all guests that have one.
    pub order: Option<u32>,
    /// The delay before the next guest starts.
    pub up: Duration,
    /// The shutdown timeout; `None` for [`DOWN`].
    pub down: Option<Duration>,
}

/// An invalid value of `startup`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartupError {
    /// The property string is malformed.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// An option is unknown or has an invalid value.
    #[error("invalid option '{0}'; expected order=N, up=SECONDS or down=SECONDS")]
    Part(String),
}

impl Startup {
    /// Reads a value.
    ///
    /// # Errors
    /// [`StartupError`].
    pub fn parse(text: &str) -> Result<Self, StartupError> {
        let mut startup = Self::default();
        for (key, value) in Properties::parse(text, Some("order"))?.iter() {
            let bad = || StartupError::Part(format!("{key}={value}"));
            let seconds = || {
                let seconds = value.parse::<u64>().ok().filter(|seconds| *seconds <= DELAY_MAX);
                seconds.map(Duration::from_secs).ok_or_else(bad)
            };
            match key {
                "order" => startup.order = Some(value.parse().map_err(|_| bad())?),
                "up" => startup.up = seconds()?,
                "down" => startup.down = Some(seconds()?),
                _ => return Err(bad()),
            }
        }
        Ok(startup)
    }
}

/// One guest to be started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// The guest.
    pub vmid: Vmid,
    /// The delay before the next step.
    pub then_wait: Duration,
    /// Its position.
    order: Option<u32>,
}

/// The order in which these guests start.
#[must_use]
pub fn plan(mut guests: Vec<(Vmid, Startup)>) -> Vec<Step> {
    guests.sort_by_key(|(vmid, startup)| (startup.order.is_none(), startup.order, *vmid));
    guests
        .into_iter()
        .map(|(vmid, startup)| Step { vmid, then_wait: startup.up, order: startup.order })
        .collect()
}

/// Splits a [`plan`] into the groups that start together. A group has one order, and only its last guest may have a delay.
#[must_use]
pub fn groups(steps: &[Step]) -> Vec<&[Step]> {
    steps.chunk_by(|step, next| step.order == next.order && step.then_wait.is_zero()).collect()
}

/// The default shutdown timeout.
pub const DOWN: Duration = Duration::from_secs(180);

/// The running guests that shut down next, in parallel, each with its timeout: those without an order, else those with the
/// highest.
#[must_use]
pub fn first_down(running: &[(Vmid, Startup)]) -> Vec<(Vmid, Duration)> {
    let place = |startup: &Startup| (startup.order.is_none(), startup.order);
    let last = running.iter().map(|(_, startup)| place(startup)).max();
    let first = running.iter().filter(|(_, startup)| Some(place(startup)) == last);
    first.map(|(vmid, startup)| (*vmid, startup.down.unwrap_or(DOWN))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn guest(vmid: u32, startup: &str) -> (Vmid, Startup) {
        (vmid.try_into().unwrap(), Startup::parse(startup).unwrap())
    }

    #[test]
    fn guests_with_an_order_come_first_and_each_waits_for_the_one_before() {
        let steps =
            plan(vec![guest(100, ""), guest(101, "order=2,up=5"), guest(102, "up=1"), guest(103, "1")]);
        let order: Vec<(u32, u64)> =
            steps.iter().map(|step| (step.vmid.get(), step.then_wait.as_secs())).collect();
        assert_eq!(order, [(103, 0), (101, 5), (100, 0), (102, 1)]);
    }

    #[test]
    fn guests_of_one_order_start_together_up_to_a_delay() {
        let settings = ["", "2", "2,up=5", "2", "1", "", "1"];
        let steps = plan((100..).zip(settings).map(|(vmid, startup)| guest(vmid, startup)).collect());
        let vmids = |group: &[Step]| group.iter().map(|step| step.vmid.get()).collect();
        let together: Vec<Vec<u32>> = groups(&steps).into_iter().map(vmids).collect();
        assert_eq!(together, [vec![104, 106], vec![101, 102], vec![103], vec![100, 105]]);
    }

    #[test]
    fn guests_go_down_in_the_reverse_order_those_of_one_place_together() {
        let mut running = vec![
            guest(100, ""),
            guest(101, "order=2,down=5"),
            guest(102, "up=1"),
            guest(103, "1"),
            guest(104, "2"),
        ];
        let mut order = Vec::new();
        while !running.is_empty() {
            let first = first_down(&running);
            running.retain(|(vmid, _)| first.iter().all(|(down, _)| down != vmid));
            order.push(first.iter().map(|(vmid, within)| (vmid.get(), within.as_secs())).collect::<Vec<_>>());
        }
        assert_eq!(order, [vec![(100, 180), (102, 180)], vec![(101, 5), (104, 180)], vec![(103, 180)]]);
    }

    #[test]
    fn an_invalid_option_is_named() {
        let error = |text: &str| Startup::parse(text).unwrap_err().to_string();
        assert_eq!(
            error("order=first"),
            "invalid option 'order=first'; expected order=N, up=SECONDS or down=SECONDS"
        );
        assert_eq!(error("up=-1"), "invalid option 'up=-1'; expected order=N, up=SECONDS or down=SECONDS");
        assert_eq!(
            error("later=1"),
            "invalid option 'later=1'; expected order=N, up=SECONDS or down=SECONDS"
        );
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,40}") {
            let _ = Startup::parse(&text);
        }

        #[test]
        fn every_guest_starts_exactly_once(orders in prop::collection::vec(prop::option::of(0u32..4), 0..12)) {
            let guests: Vec<_> = (100u32..).zip(orders).map(|(vmid, order)| (Vmid::try_from(vmid).unwrap(), Startup { order, ..Startup::default() })).collect();
            let mut started: Vec<Vmid> = plan(guests.clone()).iter().map(|step| step.vmid).collect();
            started.sort_unstable();
            prop_assert_eq!(started, guests.iter().map(|(vmid, _)| *vmid).collect::<Vec<_>>());
        }
    }
}
