//! The messages between had and the watchdog's feeder, `quorate-guard --watchdog`.
//!
//! The feeder sends one [`Greeting`] on each connection, and had keeps the connection open while it runs. A feeder outlives had,
//! so the two may be of different releases.

use std::{path::PathBuf, time::Duration};

/// The name of the feeder's socket in the node's `run/quorate`.
pub const SOCKET: &str = "ha-watchdog";
/// A hard link to [`SOCKET`], by which a feeder shows that it accepts suspended and exempt guests. The guards of release 0.2.1
/// and the package's `preinst` require it.
pub const SOCKET_LINK: &str = "ha-watchdog.2";
/// The byte with which had asks the feeder to disarm the watchdog and exit.
pub const RELEASE: u8 = b'V';

/// The feeder's first and only line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Greeting {
    /// It feeds a watchdog.
    Armed {
        /// The time from the last feeding until the reset, in whole seconds.
        timeout: Duration,
        /// The device, as node.toml named it.
        device: PathBuf,
    },
    /// It cannot use the watchdog, for this reason.
    Failed(String),
}

impl Greeting {
    /// The line, with its line feed.
    #[must_use]
    pub fn print(&self) -> String {
        match self {
            Self::Armed { timeout, device } => format!("armed {} {}\n", timeout.as_secs(), device.display()),
            Self::Failed(reason) => format!("failed {reason}\n"),
        }
    }

    /// Reads a line; `None` if it is invalid or incomplete.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        match line.strip_suffix('\n')?.split_once(' ')? {
            ("armed", rest) => {
                let (seconds, device) = rest.split_once(' ')?;
                let timeout = Duration::from_secs(seconds.parse::<u32>().ok()?.into());
                Some(Self::Armed { timeout, device: device.into() })
            }
            ("failed", reason) => Some(Self::Failed(reason.to_owned())),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_is_read_as_it_was_written() {
        let armed = Greeting::Armed { timeout: Duration::from_secs(10), device: "/dev/my watchdog".into() };
        assert_eq!(armed.print(), "armed 10 /dev/my watchdog\n");
        for greeting in [armed, Greeting::Failed("it is busy".to_owned())] {
            assert_eq!(Greeting::parse(&greeting.print()), Some(greeting));
        }
    }

    #[test]
    fn an_incomplete_or_unknown_line_is_invalid() {
        for line in ["", "armed 10 /dev/watch", "armed\n", "armed x /dev/watchdog\n", "hello 1 2\n"] {
            assert_eq!(Greeting::parse(line), None, "{line}");
        }
    }
}
