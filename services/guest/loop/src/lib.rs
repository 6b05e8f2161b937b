//! Attaches an open file to a loop device.
//!
//! `losetup` opens the image again, and so drops its lock. The loop device crates use two calls, so a crash between them would
//! leave the device attached. Source: `LOOP_CONFIGURE` in loop(4).

use std::{fs::File, io, os::fd::AsRawFd as _};

use nix::{errno::Errno, libc};

/// Rejects writes.
pub const READ_ONLY: u32 = 1;
/// Detaches the file at the device's last close.
pub const AUTOCLEAR: u32 = 4;
/// Bypasses the file's page cache.
pub const DIRECT_IO: u32 = 16;

const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;

/// `struct loop_config`. The unnamed fields stay zero, which selects their defaults.
#[repr(C, align(8))]
struct Config {
    fd: libc::c_int,
    before_flags: [u8; 56],
    flags: u32,
    after_flags: [u8; 240],
}

const _: () = assert!(size_of::<Config>() == 304 && std::mem::offset_of!(Config, flags) == 60);

/// Makes `image` the backing file of the loop device `device`, which keeps its open file description. The device is read-only
/// unless both are open for writing.
///
/// # Errors
/// `EBUSY` if the device has a backing file.
#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
pub fn configure(device: &File, image: &File, flags: u32) -> io::Result<()> {
    let config = Config { fd: image.as_raw_fd(), before_flags: [0; 56], flags, after_flags: [0; 240] };
    // SAFETY: For this request, the kernel only reads 304 bytes from the pointer, and keeps no reference to them.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) };
    Errno::result(result).map(drop).map_err(io::Error::from)
}
