//! Takeover marks, which show a takeover that neither the config store nor a suspension note has reported.
//!
//! While the VM runs, the guard reads the mark in each directory of its images once. It reads them again before it thaws the VM.
//! Each read has its own thread, so freezing and killing never wait for a storage. Without a first read, any mark of another start
//! may be new. Marks on block volumes need the storage plugins, so the guard waits until guestd has checked those.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

use nix::libc::{ELOOP, O_NOFOLLOW, O_NONBLOCK};
use quorate_formats::{
    guest::{runtime::RuntimeFiles, takeover},
    ha::local_lease::Moment,
};

use crate::notes::is_rejection;

/// Interval between looks for the directories of hot-plugged and moved disks.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a thaw waits for a storage before that is logged.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const MARK_BYTES_MAX: u64 = 4096;

/// The ID of the mark in each directory, if it has one.
type Ids = BTreeMap<PathBuf, Option<u64>>;

/// The marks of one VM.
pub(crate) struct Marks {
    vmid: u32,
    directory: PathBuf,
    seen: Ids,
    reads: BTreeMap<PathBuf, JoinHandle<io::Result<Option<u64>>>>,
    next_scan: Moment,
    /// The start of the check before a thaw, and the directories that have not responded to it.
    check: Option<(Moment, BTreeSet<PathBuf>)>,
    /// [`Marks::take_hung`] has reported this check.
    is_reported: bool,
    /// The last error of each directory in this check.
    errors: BTreeMap<PathBuf, io::Error>,
}

impl Marks {
    /// Continues with what an earlier guard has recorded in this run directory.
    pub(crate) fn load(directory: &Path, vmid: u32) -> Self {
        let seen = takeover::parse_seen(
            &fs::read_to_string(RuntimeFiles(directory).seen_marks()).unwrap_or_default(),
        );
        let (directory, reads) = (directory.to_owned(), BTreeMap::new());
        Self {
            vmid,
            directory,
            seen,
            reads,
            next_scan: Moment::ZERO,
            check: None,
            is_reported: false,
            errors: BTreeMap::new(),
        }
    }

    /// Records the marks of directories that are new to the running VM. `scan` lists all its directories.
    pub(crate) fn record(&mut self, now: Moment, scan: impl FnOnce() -> io::Result<BTreeSet<PathBuf>>) {
        let before = self.seen.clone();
        for folder in Vec::from_iter(self.reads.keys().cloned()) {
            if let Some(Ok(id)) = self.poll(&folder) {
                self.seen.entry(folder).or_insert(id);
            }
        }
        if now >= self.next_scan
            && let Ok(folders) = scan()
        {
            self.next_scan = now + SCAN_INTERVAL;
            self.seen.retain(|folder, _| folders.contains(folder));
            for folder in folders {
                if !self.seen.contains_key(&folder) {
                    self.begin_read(folder, true);
                }
            }
        }
        if self.seen != before {
            // Without the file, the next guard reads the marks again.
            let _ = fs::write(RuntimeFiles(&self.directory).seen_marks(), print(&self.seen));
        }
    }

    /// Discards the check of a VM whose lease has ended again.
    pub(crate) fn cancel_check(&mut self) {
        self.is_reported = false;
        self.errors.clear();
        if self.check.take().is_some() {
            self.reads.retain(|folder, _| !self.seen.contains_key(folder));
        }
    }

    /// Whether a frozen VM may be thawed now. The error is the cause for which it must be killed.
    ///
    /// This waits until each directory responds and permits the read. `scan` adds those that must not have a mark unless they were recorded.
    pub(crate) fn check(
        &mut self,
        now: Moment,
        scan: impl FnOnce() -> io::Result<BTreeSet<PathBuf>>,
    ) -> Result<bool, String> {
        let (since, mut waiting) = match self.check.take() {
            Some(check) => check,
            None => {
                let Ok(mut folders) = scan() else { return Ok(false) };
                // A first read that is still pending may precede a takeover, or follow it.
                self.reads.retain(|folder, _| self.seen.contains_key(folder));
                folders.extend(self.seen.keys().cloned());
                (now, folders)
            }
        };
        for folder in waiting.clone() {
            let is_recorded = self.seen.contains_key(&folder);
            match self.poll(&folder) {
                Some(Ok(Some(id))) if self.is_new(&folder, id) => {
                    let mark = takeover::path(&folder, self.vmid);
                    let verb = if is_recorded { "has" } else { "may have" };
                    return Err(format!(
                        "another node {verb} taken the guest over, as {} shows",
                        mark.display()
                    ));
                }
                Some(Err(error)) if !is_final(&error) => {
                    self.errors.insert(folder.clone(), error);
                    self.begin_read(folder, is_recorded);
                }
                Some(_) => {
                    waiting.remove(&folder);
                }
                None => self.begin_read(folder, is_recorded),
            }
        }
        let may_thaw = waiting.is_empty();
        self.check = Some((since, waiting));
        if may_thaw {
            self.cancel_check();
        }
        Ok(may_thaw)
    }

    /// A directory that has not responded to the check in time. It is returned once per check.
    pub(crate) fn take_hung(&mut self, now: Moment) -> Option<PathBuf> {
        let (since, waiting) = self.check.as_ref()?;
        let folder = waiting.first().filter(|_| !self.is_reported && now >= *since + REPORT_DELAY)?.clone();
        self.is_reported = true;
        Some(folder)
    }

    /// Why the check still waits for this directory.
    pub(crate) fn obstacle(&self, folder: &Path) -> String {
        self.errors.get(folder).map_or_else(|| "its storage does not respond".to_owned(), ToString::to_string)
    }

    /// Whether a mark was written since the first read, and not by this VM's own start.
    fn is_new(&self, folder: &Path, id: u64) -> bool {
        let is_own = match fs::read_to_string(RuntimeFiles(&self.directory).own_mark()) {
            Ok(text) => takeover::parse(&text) == Some(id),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        !is_own && self.seen.get(folder) != Some(&Some(id))
    }

    /// Has no effect while an earlier read of this directory is pending.
    fn begin_read(&mut self, folder: PathBuf, needs_folder: bool) {
        let (path, vmid) = (folder.clone(), self.vmid);
        if !self.reads.contains_key(&folder)
            && let Ok(thread) = thread::Builder::new().spawn(move || read(&path, vmid, needs_folder))
        {
            self.reads.insert(folder, thread);
        }
    }

    /// The result of a read that has finished.
    fn poll(&mut self, folder: &Path) -> Option<io::Result<Option<u64>>> {
        if self.reads.get(folder)?.is_finished() { self.reads.remove(folder)?.join().ok() } else { None }
    }
}

/// Without `needs_folder`, search permission suffices, as it does for QEMU. A directory may never grant more, as under `root_squash`.
fn read(folder: &Path, vmid: u32, needs_folder: bool) -> io::Result<Option<u64>> {
    // Opening the directory makes NFS forget that the mark was missing.
    if let Err(error) = File::open(folder)
        && (needs_folder || error.kind() != ErrorKind::PermissionDenied)
    {
        return Err(error);
    }
    let mut options = OpenOptions::new();
    let file =
        match options.read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(takeover::path(folder, vmid)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
    let mut bytes = Vec::new();
    file.take(MARK_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(takeover::parse(&String::from_utf8_lossy(&bytes)))
}

/// Whether an error shows that there is no valid mark. A denial does not, because another node may still have access.
fn is_final(error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::PermissionDenied => false,
        ErrorKind::NotFound => true,
        _ => is_rejection(error) || error.raw_os_error() == Some(ELOOP),
    }
}

fn print(seen: &Ids) -> String {
    takeover::print_seen(seen.iter().map(|(folder, id)| (folder.display(), id)))
}

/// Whether the VM in this run directory has block volumes whose marks guestd has not checked in this lease epoch.
pub(crate) fn awaits_volumes(directory: &Path, epoch: u64) -> bool {
    let files = RuntimeFiles(directory);
    files.seen_volume_marks().try_exists().unwrap_or(true)
        && !fs::read_to_string(files.checked_epoch()).is_ok_and(|text| text == epoch.to_string())
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt as _, sync::mpsc, time::Instant};

    use nix::unistd::{Uid, setfsuid};

    use super::*;

    /// The marks of a VM whose run directory also holds its images, after the first read.
    fn recorded(folder: &Path) -> Marks {
        let mut marks = Marks::load(folder, 100);
        until(|| {
            marks.record(Moment::ZERO, || Ok([folder.to_owned()].into()));
            (!marks.seen.is_empty()).then_some(())
        });
        marks
    }

    fn until<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(value) = attempt() {
                return value;
            }
            assert!(Instant::now() < deadline, "the read finishes");
            thread::yield_now();
        }
    }

    fn no_folders() -> io::Result<BTreeSet<PathBuf>> {
        Ok(BTreeSet::new())
    }

    fn is_killed(marks: &mut Marks) -> bool {
        let folders = BTreeSet::from([marks.directory.clone()]);
        until(|| {
            let result = marks.check(Moment::ZERO, || Ok(folders.clone()));
            result.map_or(Some(true), |may_thaw| may_thaw.then_some(false))
        })
    }

    #[test]
    fn only_a_new_mark_of_another_start_kills_also_after_the_guard_was_replaced() {
        let [old, new, own] = [1, 2, 3].map(|id| Some(takeover::print(id)));
        for (before, after, kills) in [
            (&None, &None, false),
            (&None, &new, true),
            (&old, &old, false),
            (&old, &new, true),
            (&old, &None, false),
            (&old, &Some("id: 2".to_owned()), false),
            (&old, &own, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (folder, mark) = (root.path(), takeover::path(root.path(), 100));
            let set = |text: &Option<String>| match text {
                Some(text) => fs::write(&mark, text).unwrap(),
                None => drop(fs::remove_file(&mark)),
            };
            fs::write(RuntimeFiles(folder).own_mark(), takeover::print(3)).unwrap();
            set(before);
            let mut marks = recorded(folder);
            set(after);
            assert_eq!(is_killed(&mut marks), kills, "{before:?} {after:?}");
            assert_eq!(is_killed(&mut Marks::load(folder, 100)), kills, "{before:?} {after:?}");
        }
    }

    #[test]
    fn without_a_first_read_any_mark_of_another_start_kills() {
        let root = tempfile::tempdir().unwrap();
        assert!(!is_killed(&mut Marks::load(root.path(), 100)));
        fs::write(takeover::path(root.path(), 100), takeover::print(1)).unwrap();
        assert!(is_killed(&mut Marks::load(root.path(), 100)));

        let mut marks = Marks::load(root.path(), 100);
        marks.reads.insert(root.path().to_owned(), thread::spawn(|| Ok(None)));
        assert!(is_killed(&mut marks), "a read from before the suspension proves nothing");

        fs::write(RuntimeFiles(root.path()).own_mark(), takeover::print(1)).unwrap();
        assert!(!is_killed(&mut Marks::load(root.path(), 100)));
    }

    #[test]
    fn an_unreadable_mark_is_no_evidence() {
        let root = tempfile::tempdir().unwrap();
        let mark = takeover::path(root.path(), 100);
        fs::write(&mark, takeover::print(1)).unwrap();
        let mut marks = recorded(root.path());
        fs::remove_file(&mark).unwrap();
        fs::create_dir(&mark).unwrap();
        assert!(!is_killed(&mut marks));
    }

    /// Runs a test on a thread that has lost root's access to files, as under `root_squash`.
    fn squashed(test: fn(&Path)) {
        let thread = thread::spawn(move || {
            let _ = setfsuid(Uid::from_raw(65534));
            let root = tempfile::tempdir_in("/tmp").unwrap();
            test(root.path());
        });
        thread.join().unwrap();
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_denied_read_keeps_a_vm_frozen_until_access_returns() {
        squashed(|folder| {
            let mark = takeover::path(folder, 100);
            fs::write(&mark, takeover::print(1)).unwrap();
            for (denied, id) in [(folder, 1), (mark.as_path(), 1), (folder, 2), (mark.as_path(), 2)] {
                let mut marks = recorded(folder);
                fs::write(&mark, takeover::print(id)).unwrap();
                set_mode(denied, 0o300);
                until(|| {
                    assert_eq!(marks.check(Moment::ZERO, no_folders), Ok(false));
                    marks.obstacle(folder).contains("Permission denied").then_some(())
                });
                set_mode(denied, 0o700);
                assert_eq!(is_killed(&mut marks), id == 2, "{denied:?}");
            }
        });
    }

    #[test]
    fn a_directory_that_was_never_readable_holds_no_vm_back_and_hides_no_mark() {
        squashed(|folder| {
            set_mode(folder, 0o300);
            assert!(read(folder, 100, true).is_err(), "it is never recorded");
            assert!(!is_killed(&mut Marks::load(folder, 100)));
            fs::write(takeover::path(folder, 100), takeover::print(1)).unwrap();
            assert!(is_killed(&mut Marks::load(folder, 100)));
            set_mode(folder, 0o700);
        });
    }

    #[test]
    fn a_hung_storage_keeps_a_vm_frozen_until_it_responds() {
        let root = tempfile::tempdir().unwrap();
        let mut marks = recorded(root.path());
        let (storage, response) = mpsc::channel();
        marks.reads.insert(root.path().to_owned(), thread::spawn(move || Ok(response.recv().ok())));
        for seconds in [0, 9000] {
            assert_eq!(marks.check(Duration::from_secs(seconds), no_folders), Ok(false));
        }
        drop(storage);
        assert!(!is_killed(&mut marks));
        assert!(marks.reads.is_empty(), "the next check reads again");
    }

    #[test]
    fn a_hung_storage_is_reported_once_per_check() {
        let root = tempfile::tempdir().unwrap();
        let mut marks = recorded(root.path());
        for _ in 0..2 {
            let (_storage, response) = mpsc::channel();
            marks.reads.insert(root.path().to_owned(), thread::spawn(move || Ok(response.recv().ok())));
            let reports = [0, 1, 2].map(Duration::from_secs).map(|now| {
                assert_eq!(marks.check(now, no_folders), Ok(false));
                marks.take_hung(now)
            });
            assert_eq!(reports, [None, Some(root.path().to_owned()), None]);
            marks.cancel_check();
        }
    }

    #[test]
    fn the_record_of_format_1_is_read() {
        let text = include_str!("../tests/data/marks-v1.txt");
        let seen = Ids::from([
            ("/mnt/pve/my nas/images/100".into(), Some(0x0123_4567_89ab_cdef)),
            ("/var/lib/vz/images/100".into(), None),
        ]);
        assert_eq!((print(&seen).as_str(), takeover::parse_seen::<PathBuf>(text)), (text, seen));
    }

    #[test]
    fn block_volumes_are_awaited_until_guestd_has_checked_them_in_this_epoch() {
        let root = tempfile::tempdir().unwrap();
        let files = RuntimeFiles(root.path());
        assert!(!awaits_volumes(root.path(), 5));
        fs::write(files.seen_volume_marks(), "").unwrap();
        assert!(awaits_volumes(root.path(), 5));
        fs::write(files.checked_epoch(), "5").unwrap();
        assert_eq!([5, 6].map(|epoch| awaits_volumes(root.path(), epoch)), [false, true]);
    }
}
