//! `features: mknod=1`: the messages in which LXC's monitor forwards a container's `mknod` calls, and the nodes that it may get.
//!
//! A message has a header of 32 bytes, a `seccomp_notif` and a `seccomp_notif_resp`. The reply is the same with the last one filled
//! in. Sources: `seccomp_unotify(2)`, and `lxc.seccomp.notify.proxy` in lxc.container.conf(5).

/// Forwards the calls for character devices. The kernel itself permits FIFOs and whiteouts (device 0).
pub(super) const RULES: &str = "mknod notify [1,8192,SCMP_CMP_MASKED_EQ,61440] [2,0,SCMP_CMP_NE]\n\
    mknodat notify [2,8192,SCMP_CMP_MASKED_EQ,61440] [3,0,SCMP_CMP_NE]\n";

/// null, zero, full, random, urandom, tty and ptmx. `/dev/console` would be the host's.
const HARMLESS: [u32; 7] = [0x103, 0x105, 0x107, 0x108, 0x109, 0x500, 0x502];
const HEADER_BYTES: usize = 32;
const AT_FDCWD: i32 = -100;

/// A permitted call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// The caller's descriptor at which a relative path starts; `None` for its working directory.
    pub directory: Option<i32>,
    /// The address of the path in the caller's memory.
    pub path_address: u64,
    /// The permissions, before the umask.
    pub mode: u32,
    /// The number of a character device.
    pub device: u32,
}

fn field<const N: usize>(message: &[u8], offset: usize) -> Option<[u8; N]> {
    message.get(offset..offset + N)?.try_into().ok()
}

impl Call {
    /// `None` for anything but a call that creates a harmless character device.
    #[must_use]
    pub fn parse(message: &[u8]) -> Option<Self> {
        let word = |offset: usize| field(message, HEADER_BYTES + offset).map(u32::from_ne_bytes);
        let argument = |index: usize| field(message, HEADER_BYTES + 32 + 8 * index).map(u64::from_ne_bytes);
        // The ELF machine in the audit architecture (x86-64, i386, ARM, AArch64), and the system call's number.
        let (directory, first) = match (word(20)? & 0xffff, word(16)?) {
            (62, 133) | (3 | 40, 14) => (AT_FDCWD, 0),
            (62, 259) | (3, 297) | (40, 324) | (183, 33) => (argument(0)? as i32, 1),
            _ => return None,
        };
        let (mode, device) = (argument(first + 1)? as u32, argument(first + 2)? as u32);
        let directory = (directory != AT_FDCWD).then_some(directory);
        let call = Self { directory, path_address: argument(first)?, mode: mode & 0o777, device };
        (mode & 0o170_000 == 0o020_000 && HARMLESS.contains(&device)).then_some(call)
    }
}

/// The reply that ends a call with this error number, or with success for 0. `None` for a truncated message.
#[must_use]
pub fn reply(message: &[u8], errno: i32) -> Option<Vec<u8>> {
    let size = |offset| field(message, offset).map(|bytes| usize::from(u16::from_ne_bytes(bytes)));
    let request = message.get(..HEADER_BYTES + size(16)?)?;
    let id: [u8; 8] = field(message, HEADER_BYTES)?;
    let mut reply = [request, &id, &[0; 8], &(-errno).to_ne_bytes()].concat();
    reply.resize(request.len() + size(18)?, 0);
    Some(reply)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mknodat(mode: u64, device: u64) -> Vec<u8> {
        let words = [
            0,
            0,
            80 | (24 << 16),
            0,
            7,
            0,
            259 | (0xc000_003e << 32),
            0,
            5,
            0x1000,
            mode,
            device,
            0,
            0,
            0,
            0,
            0,
        ];
        words.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    #[test]
    fn only_harmless_character_devices_are_permitted() {
        let null = Call { directory: Some(5), path_address: 0x1000, mode: 0o666, device: 0x103 };
        assert_eq!(Call::parse(&mknodat(0o026_666, 0x103)), Some(null));
        for (mode, device) in
            [(0o060_666, 0x103), (0o020_666, 0x101), (0o020_666, 0x501), (0o020_666, 0x10_0103)]
        {
            assert_eq!(Call::parse(&mknodat(mode, device)), None, "{mode:o} {device:x}");
        }
    }

    proptest! {
        #[test]
        fn a_message_gets_a_whole_reply_or_none(length in 0..=136usize, errno in 0..134) {
            let message = &mknodat(0o020_666, 0x103)[..length];
            prop_assert_eq!(Call::parse(message).is_some(), length >= 96);
            let found = reply(message, errno).map(|reply| (reply.len(), reply[112], field(&reply, 128).map(i32::from_ne_bytes)));
            prop_assert_eq!(found, (length >= 112).then_some((136, 7, Some(-errno))));
        }
    }
}
