//! The ID of a task, in the syntax of Proxmox VE: `UPID:NODE:PID:PSTART:STARTTIME:TYPE:ID:USER:`.

use std::{fmt, str::FromStr};

use parking_lot::Mutex;
use quorate_daemon::clock;
use serde::{Deserialize, Serialize};

/// Longest text field, in characters.
const FIELD_MAX: usize = 200;
const MICROS: u64 = 1_000_000;

/// The ID of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Upid {
    /// The node that runs the task.
    pub node: String,
    /// Process ID of the daemon that started it.
    pub pid: u64,
    /// The microsecond within `start`.
    pub pstart: u64,
    /// Start time, in seconds since the Unix epoch.
    pub start: u64,
    /// The task type, such as `qmstart`.
    pub kind: String,
    /// The object, usually a VMID; may be empty.
    pub id: String,
    /// `name@realm` or `name@realm!token`.
    pub user: String,
}

/// A text that is not a UPID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("expected UPID:NODE:PID:PSTART:STARTTIME:TYPE:ID:USER:")]
pub struct InvalidUpid;

impl std::error::Error for InvalidUpid {}

fn is_allowed(c: char) -> bool {
    c.is_ascii_graphic() && c != ':' && c != '/'
}

impl Upid {
    /// The ID of a task that starts now. Characters that a field cannot hold are replaced by `_`.
    #[must_use]
    pub fn new(node: &str, kind: &str, id: &str, user: &str) -> Self {
        static LAST: Mutex<u64> = Mutex::new(0);
        let mut last = LAST.lock();
        let now = clock::since_epoch().as_micros() as u64;
        // Unique within the process, but it follows a clock that was set back.
        *last = if (now..now + MICROS).contains(&*last) { *last + 1 } else { now };
        let [node, kind, id, user] = [node, kind, id, user].map(|text| {
            text.chars().take(FIELD_MAX).map(|c| if is_allowed(c) { c } else { '_' }).collect::<String>()
        });
        let pid = std::process::id().into();
        Self { node, pid, pstart: *last % MICROS, start: *last / MICROS, kind, id, user }
    }

    /// The name of the task's files. Names sort by start time.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{:08X}-{:08X}-{:08X}", self.start, self.pstart, self.pid)
    }
}

impl fmt::Display for Upid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, pid, pstart, start, kind, id, user } = self;
        write!(f, "UPID:{node}:{pid:08X}:{pstart:08X}:{start:08X}:{kind}:{id}:{user}:")
    }
}

impl FromStr for Upid {
    type Err = InvalidUpid;

    fn from_str(text: &str) -> Result<Self, InvalidUpid> {
        let fields: Vec<&str> = text.splitn(10, ':').collect();
        let ["UPID", node, pid, pstart, start, kind, id, user, ""] = fields[..] else {
            return Err(InvalidUpid);
        };
        let number = |text: &str| {
            let is_hex = matches!(text.len(), 8 | 9) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            u64::from_str_radix(text, 16).ok().filter(|_| is_hex).ok_or(InvalidUpid)
        };
        let is_field = |text: &&str| text.len() <= FIELD_MAX && text.chars().all(is_allowed);
        if ![node, kind, id, user].iter().all(is_field) || [node, kind, user].contains(&"") {
            return Err(InvalidUpid);
        }
        let [node, kind, id, user] = [node, kind, id, user].map(str::to_owned);
        Ok(Self { node, pid: number(pid)?, pstart: number(pstart)?, start: number(start)?, kind, id, user })
    }
}

impl TryFrom<String> for Upid {
    type Error = InvalidUpid;

    fn try_from(text: String) -> Result<Self, InvalidUpid> {
        text.parse()
    }
}

impl From<Upid> for String {
    fn from(upid: Upid) -> Self {
        upid.to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_syntax_is_that_of_proxmox_ve() {
        let text = "UPID:hp1:00000ABC:1000F4240:6553F100:qmstart:100:a@b.org@pve!ci:";
        let upid: Upid = text.parse().unwrap();
        assert_eq!((upid.pid, upid.start, upid.user.as_str()), (0xABC, 1_700_000_000, "a@b.org@pve!ci"));
        assert_eq!(upid.to_string(), text);
        for (good, bad) in [("!ci:", "!ci"), ("hp1", ""), ("00000ABC", "+0000ABC"), (":100:", ":../x:")] {
            assert_eq!(text.replace(good, bad).parse::<Upid>(), Err(InvalidUpid), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn every_new_upid_parses_and_sorts_after_the_last(id in ".{0,300}", user in ".{1,30}") {
            let [first, second] = [(); 2].map(|()| Upid::new("hp1", "download", &id, &user));
            prop_assert!(first.name() < second.name());
            prop_assert_eq!(first.to_string().parse::<Upid>(), Ok(first));
        }
    }
}
