//! Finds the blocks that are written to a mounted loop device, from the kernel's trace of completed requests.
//!
//! A request is traced after its data has reached the image, and before the file system learns of that. A block that is read after
//! [`WriteTracker::take`] is therefore either current or in a later result, and no request is outstanding after a freeze.
//!
//! The trace counts as complete only if the kernel reports no lost event, it has at least as many sectors as the device's own
//! statistics, and the device has not been detached.
//!
//! Source: `Documentation/trace/ftrace.rst` and `Documentation/block/stat.rst` of Linux.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    ops::Range,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use guestd_volumes::blocking;
use nix::sys::stat::{major, minor};
use parking_lot::Mutex;
use tokio::process::{Child, Command};

use crate::volumes::start_helper;

/// The unit in which changes are recorded.
pub(crate) const BLOCK_BYTES: u64 = 64 << 10;
/// The most bytes in one range of changes.
const RANGE_BYTES_MAX: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
/// The fields of a device's `stat` with the sectors that were written and discarded.
const CHANGED_SECTORS: [usize; 2] = [6, 13];
/// The kernel's buffer holds over 20,000 requests for each CPU.
const READ_INTERVAL: Duration = Duration::from_millis(50);

/// Traces the device `$0`, whose number in the kernel is `$1`, in a private instance that is its working directory. It removes the
/// instance when its input ends, which also happens if guestd dies. That succeeds only once the trace is closed.
const TRACE_SCRIPT: &str = r#"
[ -d /sys/kernel/tracing/instances ] || mount -t tracefs tracefs /sys/kernel/tracing
cd /sys/kernel/tracing/instances || exit
rmdir "quorate-$0-"* 2>/dev/null
trap 'exit 1' HUP INT PIPE TERM
instance=$(mktemp -d "$PWD/quorate-$0-XXXXXX") || exit
trap 'cd /; for _ in $(seq 100); do rmdir "$instance" || [ ! -d "$instance" ] && break; sleep 0.1; done 2>/dev/null' EXIT
set -e
cd "$instance"
echo 1 >options/overwrite
echo 0 >options/context-info
echo "dev == $1 && nr_sector > 0 && !(rwbs ~ \"R*\")" >events/block/block_rq_complete/filter
echo 1 >events/block/block_rq_complete/enable
echo
read -r line
"#;

/// Records the changes of one loop device until it is dropped. It does not keep the device open.
pub(crate) struct WriteTracker {
    /// The size of the device.
    pub(crate) bytes: u64,
    trace: Arc<Mutex<Trace>>,
    _helper: Child,
}

struct Trace {
    pipe: File,
    /// The device's directory in sysfs.
    device: PathBuf,
    /// Its `diskseq`, which changes with its image. `None` if it may be detached.
    attachment: Option<u64>,
    /// Its count of changed sectors at the start, plus those in the trace.
    sectors: u64,
    is_changed: Vec<bool>,
    /// Why the trace is incomplete.
    gap: Option<String>,
}

impl WriteTracker {
    /// Starts to track the device with this number. Returns `None` unless it is a loop device.
    pub(crate) async fn start(number: u64) -> Result<Option<Self>, String> {
        let name = format!("{}:{}", major(number), minor(number));
        let device = Path::new("/sys/dev/block").join(&name);
        if !device.join("loop").exists() {
            return Ok(None);
        }
        let in_kernel = (major(number) << 20) | minor(number);
        let mut command = Command::new("sh");
        command.args(["-c", TRACE_SCRIPT]).arg(name).arg(in_kernel.to_string());
        let helper = start_helper(command, "sh").await?;
        let pid = helper.id().expect("nothing has waited for it");
        let opened = blocking(move || Trace::open(pid, device)).await;
        let (trace, bytes) = opened.map_err(|error| format!("cannot open the trace: {error}"))?;
        let trace = Arc::new(Mutex::new(trace));
        tokio::spawn(keep_reading(Arc::downgrade(&trace)));
        Ok(Some(Self { bytes, trace, _helper: helper }))
    }

    /// Keeps the trace valid after the device is detached, for a caller that would notice another mount of the image. The
    /// writes to the device's next image then only add ranges.
    pub(crate) fn outlast_unmount(&self) {
        self.trace.lock().attachment = None;
    }

    /// The ranges of bytes that have changed since the start or the last call. Once a write may have been missed, every call
    /// fails with the cause.
    pub(crate) async fn take(&self) -> Result<Vec<Range<u64>>, String> {
        let (trace, bytes) = (self.trace.clone(), self.bytes);
        blocking(move || {
            let mut trace = trace.lock();
            trace.update();
            if let Some(gap) = &trace.gap {
                return Err(gap.clone());
            }
            let changes = ranges(trace.is_changed.iter().copied(), bytes);
            trace.is_changed.fill(false);
            Ok(changes)
        })
        .await
    }
}

async fn keep_reading(trace: Weak<Mutex<Trace>>) {
    while let Some(trace) = trace.upgrade() {
        blocking(move || trace.lock().update()).await;
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

impl Trace {
    /// Also returns the size of the device.
    fn open(helper: u32, device: PathBuf) -> io::Result<(Self, u64)> {
        let path = format!("/proc/{helper}/cwd/trace_pipe");
        let pipe = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
        let attachment = Some(sum_of_fields(&device, "diskseq", &[0])?);
        let sectors = sum_of_fields(&device, "stat", &CHANGED_SECTORS)?;
        let bytes = sum_of_fields(&device, "size", &[0])? * SECTOR_BYTES;
        let is_changed = vec![false; bytes.div_ceil(BLOCK_BYTES) as usize];
        Ok((Self { pipe, device, attachment, sectors, is_changed, gap: None }, bytes))
    }

    fn update(&mut self) {
        if self.gap.is_none() {
            self.gap = self.read().err().map(|error| error.to_string());
        }
    }

    fn read(&mut self) -> io::Result<()> {
        // The kernel traces a request before it counts it.
        let counted = sum_of_fields(&self.device, "stat", &CHANGED_SECTORS)?;
        let mut text = Vec::new();
        if let Err(error) = self.pipe.read_to_end(&mut text)
            && error.kind() != io::ErrorKind::WouldBlock
        {
            return Err(error);
        }
        for line in String::from_utf8_lossy(&text).lines() {
            // The kernel reports lost events in a line of their own.
            let unexpected = || io::Error::other(format!("the trace has the line '{line}'"));
            let sectors = parse(line).ok_or_else(unexpected)?;
            let per_block = BLOCK_BYTES / SECTOR_BYTES;
            let blocks = (sectors.start / per_block) as usize..sectors.end.div_ceil(per_block) as usize;
            self.is_changed.get_mut(blocks).ok_or_else(unexpected)?.fill(true);
            self.sectors += sectors.end - sectors.start;
        }
        if self.attachment.is_some() && Some(sum_of_fields(&self.device, "diskseq", &[0])?) != self.attachment
        {
            return Err(io::Error::other("the volume was unmounted"));
        }
        if self.sectors < counted {
            return Err(io::Error::other("the trace lacks writes that the device has counted"));
        }
        Ok(())
    }
}

/// The sectors of a line such as `block_rq_complete: 7,0 WS () 97402 + 8 [0]`.
fn parse(line: &str) -> Option<Range<u64>> {
    let (before, after) = line.strip_prefix("block_rq_complete: ")?.split_once(" + ")?;
    let first: u64 = before.rsplit(' ').next()?.parse().ok()?;
    Some(first..first.checked_add(after.split(' ').next()?.parse().ok()?)?)
}

fn sum_of_fields(device: &Path, attribute: &str, fields: &[usize]) -> io::Result<u64> {
    let text = fs::read_to_string(device.join(attribute))?;
    let numbers = fields.iter().map(|field| text.split_whitespace().nth(*field)?.parse::<u64>().ok());
    numbers
        .sum::<Option<u64>>()
        .ok_or_else(|| io::Error::other(format!("cannot parse the device's {attribute}")))
}

/// The selected blocks of a device with this many `bytes`, as ranges of a bounded length.
pub(crate) fn ranges(is_selected: impl Iterator<Item = bool>, bytes: u64) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    let starts = (0..bytes).step_by(BLOCK_BYTES as usize);
    for (start, _) in starts.zip(is_selected).filter(|(_, is_selected)| *is_selected) {
        let end = bytes.min(start + BLOCK_BYTES);
        match ranges.last_mut() {
            Some(last) if last.end == start && end - last.start <= RANGE_BYTES_MAX => last.end = end,
            _ => ranges.push(start..end),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};

    use quorate_program::Program;
    use quorate_types::Vmid;

    use super::*;
    use crate::loop_device::{LoopDevice, open_image, wait_until_detached};

    #[test]
    fn only_the_line_of_a_request_has_sectors() {
        assert_eq!(parse("block_rq_complete: 7,0 WS () 97402 + 8 [0]"), Some(97402..97410));
        assert_eq!(parse("block_rq_complete: 7,0 D () 16 + 15860 be,0,4 [0]"), Some(16..15876));
        assert_eq!(parse("CPU:0 [LOST 1368 EVENTS]"), None);
    }

    #[test]
    fn ranges_are_bounded_and_end_with_the_device() {
        let bytes = RANGE_BYTES_MAX + 512;
        assert_eq!(ranges(std::iter::repeat(true), bytes), [0..RANGE_BYTES_MAX, RANGE_BYTES_MAX..bytes]);
    }

    #[tokio::test]
    async fn writes_and_discards_are_reported_once_until_the_device_is_detached() {
        if File::options().write(true).open("/dev/loop-control").is_err() {
            return test_support::skip::not_tested("needs root and loop devices");
        }
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("a.raw");
        fs::write(&image, vec![1; 1 << 20]).unwrap();
        let device = LoopDevice::attach(open_image(&image, false).unwrap()).unwrap();
        let number = fs::metadata(device.path()).unwrap().rdev();
        let tracker = WriteTracker::start(number).await.unwrap().unwrap();

        let file = File::options().write(true).open(device.path()).unwrap();
        file.write_all_at(&[2; 2], BLOCK_BYTES - 1).unwrap();
        file.sync_all().unwrap();
        let discard = Program::new("blkdiscard", "util-linux").args(["-f", "-o", "512K", "-l", "64K"]);
        discard.arg(device.path()).run_blocking().unwrap();
        assert_eq!(tracker.take().await.unwrap(), [0..2 * BLOCK_BYTES, 8 * BLOCK_BYTES..9 * BLOCK_BYTES]);
        assert!(tracker.take().await.unwrap().is_empty());

        drop((file, device));
        wait_until_detached(Vmid::try_from(100).unwrap(), &image).await;
        let noticed = async { while tracker.take().await.is_ok() {} };
        assert!(tokio::time::timeout(Duration::from_secs(60), noticed).await.is_ok());
    }
}
