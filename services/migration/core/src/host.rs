//! Checks whether the target's CPU and QEMU can continue a running guest.

pub use quorate_formats::cpu::Cpu;
use quorate_formats::version::major_minor;

/// Whether multifd is safe. Only QEMU 10 is known never to complete on the target after a multifd connection has failed. The
/// machine type proves that both processes are that new, whatever was installed since they started.
#[must_use]
pub fn supports_multifd(machine: &str) -> bool {
    machine.rsplit_once('-').and_then(|(_, version)| major_minor(version)) >= Some((10, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_needs_qemu_10_gets_several_connections() {
        let machines = ["pc-q35-10.0+pve1", "pc-i440fx-11.1", "pc-q35-9.2", "pc"];
        assert_eq!(machines.map(supports_multifd), [true, true, false, false]);
    }
}
