//! A cluster of the playground, and VMs whose disks are checked through QEMU's tools on any type of storage.

use std::{
    fs::{self, File},
    io::{Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// A boot sector that prints a counter; see `integration/nodes/guests/data`.
const GUEST: &[u8] = include_bytes!("../../../guests/data/guest.bin");
/// The size of its disk: no multiple of a MiB, so that every block storage rounds it up.
const DISK_BYTES: u64 = (48 << 20) + (512 << 10);
/// The hardware of a VM that runs it.
const MACHINE: &str = "--memory 16 --vga none --kvm 0 --scsihw virtio-scsi-pci --boot order=scsi0 \
    --args '-chardev file,id=t,path=serial.log,append=on -serial chardev:t'";
/// The deadline of a wait: generous, for emulation within emulation.
const DEADLINE: Duration = Duration::from_secs(300);

/// Running nodes `hp1`, `hp2`, ... Each has its own storage `local`.
pub(crate) struct Cluster {
    /// The program `playground`.
    pub(crate) program: PathBuf,
    /// The playground's directory.
    pub(crate) directory: PathBuf,
}

/// Polls until `probe` returns `Ok`.
#[track_caller]
pub(crate) fn eventually<T>(condition: &str, probe: impl FnMut() -> Result<T, String>) -> T {
    eventually_within(DEADLINE, condition, probe)
}

/// The same with another deadline.
#[track_caller]
pub(crate) fn eventually_within<T>(
    deadline: Duration,
    condition: &str,
    probe: impl FnMut() -> Result<T, String>,
) -> T {
    test_support::wait::blocking(condition, deadline, probe)
}

impl Cluster {
    /// Runs `playground` with arguments in the shell's syntax. Returns its standard output, or all output of a failure.
    pub(crate) fn playground(&self, arguments: &str) -> Result<String, String> {
        let line = format!("exec {} --dir {} {arguments}", self.program.display(), self.directory.display());
        let output = Command::new("sh").args(["-c", &line]).stdin(Stdio::null()).output().expect("sh starts");
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if output.status.success() { Ok(stdout.trim().to_owned()) } else { Err(format!("{stderr}{stdout}")) }
    }

    /// Runs a command on a node.
    pub(crate) fn try_on(&self, node: u8, command: &str) -> Result<String, String> {
        // Under emulation, the daemons and the storages' tools take longer than the default deadlines allow.
        let patient = command
            .split_once(' ')
            .filter(|(program, _)| ["qm", "pct", "pvesm", "pvecm", "ha-manager"].contains(program))
            .map(|(program, arguments)| format!("{program} --timeout 10m {arguments}"));
        self.playground(&format!("exec hp{node} -- {}", patient.as_deref().unwrap_or(command)))
    }

    /// The same for a command that must succeed.
    #[track_caller]
    pub(crate) fn on(&self, node: u8, command: &str) -> String {
        let began = Instant::now();
        let output = self.try_on(node, command);
        println!("{:>5.1} s  hp{node}: {command}", began.elapsed().as_secs_f32());
        output.unwrap_or_else(|failure| panic!("hp{node}: {command}: {failure}"))
    }

    /// Writes a file of the config store.
    pub(crate) fn put(&self, path: &str, content: &str) {
        self.put_on(1, path, content);
    }

    /// The same through this node.
    pub(crate) fn put_on(&self, node: u8, path: &str, content: &str) {
        let file = self.directory.join("content");
        fs::write(&file, content).expect("the directory is writable");
        self.on(node, &format!("pvecm cfg put -p {path} {}", file.display()));
    }

    /// Creates a stopped VM on hp1 that counts. `disk` is its storage, with `:0` and any options.
    pub(crate) fn create_counter(&self, vmid: u32, disk: &str) {
        let image = self.directory.join("counter.raw");
        let file = File::create(&image).expect("the directory is writable");
        file.set_len(DISK_BYTES).and_then(|()| file.write_all_at(GUEST, 0)).expect("the image is writable");
        file.write_all_at(&[7; 1 << 16], 1 << 20).expect("the image is writable");
        self.on(1, &format!("qm create {vmid} {MACHINE} --scsi0 {disk},import-from={}", image.display()));
    }

    /// The volume under a key.
    #[track_caller]
    pub(crate) fn volume(&self, node: u8, vmid: u32, key: &str) -> String {
        let config = self.on(node, &format!("qm config {vmid}"));
        let line = config.lines().find_map(|line| line.strip_prefix(&format!("{key}: ")));
        line.and_then(|line| line.split(',').next())
            .unwrap_or_else(|| panic!("no {key} in {config}"))
            .to_owned()
    }

    /// Has a running VM's QEMU fill 64 KiB at an offset such as `2M`.
    #[track_caller]
    pub(crate) fn write(&self, node: u8, vmid: u32, key: &str, offset: &str, byte: u8) {
        for command in [format!("write -q -P {byte} {offset} 64k"), "flush".to_owned()] {
            assert_eq!(self.on(node, &format!("qm monitor {vmid} 'qemu-io -d {key} \"{command}\"'")), "");
        }
    }

    /// Asserts that ranges of a running VM's volume are filled with one byte each, as in `7 1M 64k`.
    #[track_caller]
    pub(crate) fn assert_holds(&self, node: u8, vmid: u32, key: &str, ranges: &[&str]) {
        let volume = self.volume(node, vmid, key);
        let path = self.on(node, &format!("pvesm path {volume}"));
        let format = if volume.ends_with(".qcow2") { "qcow2" } else { "raw" };
        // QEMU writes to a device past its page cache.
        let cache = if path.starts_with("/dev/") { "none" } else { "writeback" };
        let reads: String = ranges.iter().map(|range| format!(" -c 'read -q -P {range}'")).collect();
        assert_eq!(self.on(node, &format!("qemu-io -r -U -f {format} -t {cache}{reads} '{path}'")), "");
    }

    /// Asserts that a running VM has the counter's disk, with `byte` at 2 MiB and no former volume's data.
    #[track_caller]
    pub(crate) fn assert_disk(&self, node: u8, vmid: u32, byte: u8) {
        // A device is read to its end, beyond the size of the disk that was copied into it.
        let path = self.on(node, &format!("pvesm path {}", self.volume(node, vmid, "scsi0")));
        let bytes = match path.starts_with("/dev/") {
            true => File::open(path)
                .and_then(|mut device| device.seek(SeekFrom::End(0)))
                .expect("the device is readable"),
            false => DISK_BYTES,
        };
        let rest = bytes - (3 << 20);
        self.assert_holds(
            node,
            vmid,
            "scsi0",
            &["0 64k 64k", "7 1M 64k", &format!("{byte} 2M 64k"), &format!("0 3M {rest}")],
        );
    }

    /// Waits until a VM has counted to 3 or more, and returns whether its present QEMU has taken over the count of an earlier one.
    #[track_caller]
    pub(crate) fn has_continued(&self, node: u8, vmid: u32) -> bool {
        let log = self.directory.join(format!("hp{node}/run/quorate/guests/{vmid}/serial.log"));
        eventually("the VM counts", || {
            let text = String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
            let count = |line: &str| u32::from_str_radix(line.strip_prefix("C=")?.get(..8)?, 16).ok();
            match text.lines().filter_map(count).collect::<Vec<_>>()[..] {
                [first, _, _, ..] => Ok(first > 2),
                _ => Err(text),
            }
        })
    }

    /// Migrates a running counter, which must go on counting.
    #[track_caller]
    pub(crate) fn migrate_live(&self, vmid: u32, (from, to): (u8, u8), options: &str) {
        self.has_continued(from, vmid);
        self.on(from, &format!("qm migrate {vmid} hp{to} --online --with-local-disks {options}"));
        assert!(self.has_continued(to, vmid), "the VM was restarted");
    }

    /// Stops a VM, migrates it, and starts it.
    #[track_caller]
    pub(crate) fn migrate_offline(&self, vmid: u32, (from, to): (u8, u8), options: &str) {
        self.on(from, &format!("qm stop {vmid}"));
        self.on(from, &format!("qm migrate {vmid} hp{to} {options}"));
        self.on(to, &format!("qm start {vmid}"));
    }

    /// The IDs of a storage's content of one type.
    #[track_caller]
    pub(crate) fn list(&self, node: u8, storage: &str, content: &str) -> Vec<String> {
        let table = self.on(node, &format!("pvesm list {storage} --content {content}"));
        table.lines().skip(1).filter_map(|line| Some(line.split_whitespace().next()?.to_owned())).collect()
    }
}
