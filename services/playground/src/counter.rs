//! A guest that counts: what shows that a machine ran on while it moved.
//!
//! It is a boot sector without an operating system (`integration/nodes/guests/data`) that prints a line with the next number nine times
//! a second on its serial port. It needs 16 MiB, and no help of the processor.

use std::{fs::OpenOptions, io, os::unix::fs::FileExt as _, path::PathBuf};

use quorate_program::Program;

use crate::Node;

/// The boot sector and the sector behind it.
const GUEST: &[u8] = include_bytes!("../../../integration/nodes/guests/data/guest.bin");

/// Options of `qm create` for a machine that runs it. What it prints goes to a file beside its sockets.
pub const MACHINE: [&str; 12] = [
    "--memory",
    "16",
    "--vga",
    "none",
    "--kvm",
    "0",
    "--virtio0",
    "local:0.01",
    "--args",
    "-chardev file,id=t,path=serial.log,append=on -serial chardev:t",
    "--name",
    "counter",
];

/// Whether QEMU is there.
#[must_use]
pub fn has_qemu() -> bool {
    let runs =
        |program: &&str| Program::new(program, "qemu-system-x86").arg("--version").run_blocking().is_ok();
    ["qemu-system-x86_64", "qemu-img"].iter().all(runs)
}

/// Writes the guest to the first disk of a machine that is off.
///
/// # Errors
/// What the operating system says.
pub fn install(node: &Node, vmid: &str) -> io::Result<()> {
    install_image(node, vmid, GUEST)
}

/// [`install`] with any boot image.
pub(crate) fn install_image(node: &Node, vmid: &str, image: &[u8]) -> io::Result<()> {
    let disk = node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"));
    OpenOptions::new().write(true).open(disk)?.write_all_at(image, 0)
}

/// What a guest has printed on a node.
#[must_use]
pub fn printed(node: &Node, vmid: &str) -> String {
    let log: PathBuf = node.root().run_dir().join(format!("guests/{vmid}/serial.log"));
    String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).into_owned()
}

/// The numbers in what was printed, in order. A line that is not complete yet does not count.
#[must_use]
pub fn counts_in(text: &str) -> Vec<u32> {
    let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
    whole
        .lines()
        .filter_map(|line| u32::from_str_radix(line.strip_prefix("C=")?.get(..8)?, 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_lines_count_and_nothing_else() {
        assert_eq!(counts_in("boot\nC=00000009 ok\r\nC=0000000A ok\r\nC=0000"), [9, 10]);
        assert!(counts_in("").is_empty());
    }
}
