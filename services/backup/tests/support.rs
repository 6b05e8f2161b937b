//! A storage in a temporary directory, a disk with a record of its writes, and the programs around them.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, LazyLock},
    thread,
};

use backup_worker::Job;
use parking_lot::Mutex;
use quorate_backup::{
    Backup, Error, Event, Operation, Place, Request, Secret, Target,
    operation::{Attachment, Changes, Connect, DiskSource, DiskTarget, Export, Restore, Save, Saved},
};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tempfile::TempDir;
use test_support::skip::not_tested;

pub(crate) const CHUNK: u64 = 512 << 10;
pub(crate) const PASSWORD: &str = "correct horse";
pub(crate) const VM: &str = "vm-100";

/// Whether the programs that the worker and the tests run are installed. If not, the test is reported as not run.
pub(crate) fn has_programs() -> bool {
    let missing = ["restic", "rclone", "qemu-nbd"].into_iter().find(|it| !quorate_program::is_installed(it));
    missing.inspect(|program| not_tested(format!("{program} is needed: scripts/install-deps test"))).is_none()
}

/// The latest release of restic or rclone, beside the host's.
pub(crate) fn current(program: &str) -> Option<PathBuf> {
    static DIRECTORY: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../integration/support/restic/install");
        let output = Command::new(script).output().expect("the script runs");
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).trim().into()),
            Some(77) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
            _ => panic!("{output:?}"),
        }
    });
    DIRECTORY.as_ref().inspect_err(|why| not_tested(why)).ok().map(|directory| directory.join(program))
}

pub(crate) fn run_with<O: Operation>(target: &Target, operation: O, job: &Job) -> Result<O::Output, Error> {
    let output = backup_worker::run(&Request { target: target.clone(), operation: operation.into() }, job)?;
    Ok(serde_json::from_value(output).expect("the output has the operation's type"))
}

pub(crate) struct Site {
    pub(crate) dir: TempDir,
    pub(crate) target: Target,
    events: Arc<Mutex<Vec<Event>>>,
}

impl Site {
    /// A storage that has not been created, in the directory `store`.
    pub(crate) fn empty() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (place, cache) = (Place::Directory(dir.path().join("store")), dir.path().join("cache"));
        let target = Target { place, password: Secret(PASSWORD.into()), login: None, proxy: None, cache };
        Self { dir, target, events: Arc::default() }
    }

    pub(crate) fn new() -> Self {
        let site = Self::empty();
        site.ok(Connect { create: true });
        site
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn run<O: Operation>(&self, operation: O) -> Result<O::Output, Error> {
        let events = self.events.clone();
        run_with(&self.target, operation, &Job::new(move |event| events.lock().push(event)))
    }

    #[track_caller]
    pub(crate) fn ok<O: Operation>(&self, operation: O) -> O::Output {
        self.run(operation).unwrap_or_else(|error| panic!("{error:?}\n{}", self.log()))
    }

    /// The events since the last call.
    pub(crate) fn log(&self) -> String {
        format!("{:?}", std::mem::take(&mut *self.events.lock()))
    }

    /// The files of one type in the VM's repository, largest first.
    pub(crate) fn files(&self, kind: &str) -> Vec<PathBuf> {
        fn below(path: PathBuf) -> Vec<PathBuf> {
            match fs::read_dir(&path) {
                Ok(entries) => entries.flatten().flat_map(|entry| below(entry.path())).collect(),
                Err(_) => vec![path],
            }
        }
        let mut files = below(self.path(&format!("store/{VM}/{kind}")));
        files.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).map_or(0, |it| it.len())));
        files
    }

    /// Stock restic on a repository in `store`, without Quorate.
    pub(crate) fn restic(&self, program: &Path, repository: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("RESTIC_PASSWORD", PASSWORD)
            .args(["--no-cache", "--repo"])
            .arg(self.path("store").join(repository));
        command
    }

    /// Asserts that the host's restic, and the latest one, accept the VM's repository and return this image.
    #[track_caller]
    pub(crate) fn assert_stock_reads(&self, backup: &Backup, image: &[u8]) {
        for program in [Some("restic".into()), current("restic")].into_iter().flatten() {
            succeed(self.restic(&program, VM).args(["check", "--read-data"]));
            let dumped =
                succeed(self.restic(&program, VM).args(["dump", &backup.snapshot, "/scsi0/disk.raw"]));
            assert!(dumped == image, "{} returns another image", program.display());
        }
    }

    /// Restores the disk into a file that is larger, and that is not empty unless `is_zeroed`.
    pub(crate) fn restore(&self, backup: &Backup, is_zeroed: bool) -> Result<Vec<u8>, Error> {
        let (path, bytes) = (self.path("restored"), backup.disks[0].bytes as usize);
        fs::write(&path, vec![u8::from(!is_zeroed); bytes + 4096]).expect("the file is writable");
        let (_server, export) = export(&path);
        let disks = vec![DiskTarget { name: "scsi0".into(), export, is_zeroed }];
        self.run(Restore { backup: backup.reference.clone(), disks, rate: None })?;
        let mut image = fs::read(path).expect("the file is readable");
        assert_eq!(image.split_off(bytes), [0; 4096]);
        Ok(image)
    }
}

#[track_caller]
pub(crate) fn succeed(command: &mut Command) -> Vec<u8> {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// A process that is killed on drop.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts one of rclone's servers on loopback, and returns its URL.
pub(crate) fn rclone_server(program: &Path, arguments: &[&str], directory: &Path) -> (Process, String) {
    fs::create_dir_all(directory).expect("the directory can be created");
    let mut command = Command::new(program);
    command.args(["serve"]).args(arguments).args(["--config=/dev/null", "--addr=127.0.0.1:0"]).arg(directory);
    let mut server = Process(command.stderr(Stdio::piped()).spawn().expect("rclone starts"));
    let mut lines =
        BufReader::new(server.0.stderr.take().expect("it is piped")).lines().map_while(Result::ok);
    let port =
        lines.find_map(|line| Some(line.split_once("http://127.0.0.1:")?.1.split_once('/')?.0.to_owned()));
    thread::spawn(move || lines.count());
    (server, format!("http://127.0.0.1:{}", port.expect("rclone names its port")))
}

/// A `qemu-nbd` that is ended on drop.
pub(crate) struct NbdServer(Process);

/// Exports a raw image.
pub(crate) fn export(image: &Path) -> (NbdServer, Export) {
    let socket = image.with_extension("sock");
    let _ = fs::remove_file(&socket);
    let mut command = Command::new("qemu-nbd");
    // It writes the file of its process ID when it accepts connections.
    command.args(["--format=raw", "--persistent", "--discard=unmap", "--pid-file"]);
    let ready = image.with_extension("pid");
    let _ = fs::remove_file(&ready);
    let mut server = NbdServer(Process(
        command.arg(&ready).arg("--socket").arg(&socket).arg(image).spawn().expect("it starts"),
    ));
    wait_until("qemu-nbd listens", || {
        assert!(matches!(server.0.0.try_wait(), Ok(None)), "qemu-nbd has exited");
        ready.exists()
    });
    (server, Export { socket, name: String::new() })
}

#[expect(clippy::disallowed_methods, reason = "the wait is for a named condition, and has a deadline")]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..24_000 {
        if condition() {
            return;
        }
        thread::sleep(std::time::Duration::from_millis(5));
    }
    panic!("timed out: {what}");
}

/// A VM's disk, with the bitmap that QEMU would keep.
pub(crate) struct Guest {
    path: PathBuf,
    pub(crate) image: Vec<u8>,
    pub(crate) random: ChaCha8Rng,
    pub(crate) since: Option<String>,
    pub(crate) ranges: Vec<(u64, u64)>,
    pub(crate) time: i64,
}

impl Guest {
    /// A sparse disk whose size is no multiple of a chunk, with data in its first `chunks` chunks.
    pub(crate) fn new(site: &Site, chunks: u64) -> Self {
        let (path, bytes) = (site.path("disk.raw"), (chunks + 4) * CHUNK + 4096);
        fs::File::create(&path).and_then(|file| file.set_len(bytes)).expect("the disk can be created");
        let (image, random) = (vec![0; bytes as usize], ChaCha8Rng::seed_from_u64(78));
        let mut guest = Self { path, image, random, since: None, ranges: Vec::new(), time: 1_800_000_000 };
        guest.write(0, chunks * CHUNK);
        guest
    }

    /// Writes data of which the first part cannot be compressed.
    pub(crate) fn write(&mut self, offset: u64, length: u64) {
        let mut data = vec![7; length as usize];
        self.random.fill_bytes(&mut data[..length as usize * 9 / 10]);
        self.write_bytes(offset, &data);
    }

    pub(crate) fn write_bytes(&mut self, offset: u64, data: &[u8]) {
        self.image[offset as usize..][..data.len()].copy_from_slice(data);
        let file = fs::File::options().write(true).open(&self.path);
        file.and_then(|file| file.write_all_at(data, offset)).expect("the disk is writable");
        self.ranges.push((offset, data.len() as u64));
    }

    /// The request for the next backup.
    pub(crate) fn request(&mut self) -> (NbdServer, Save) {
        self.time += 60;
        let (server, export) = export(&self.path);
        let changes = match self.since.clone() {
            Some(since) => Changes::Ranges { since, ranges: self.ranges.clone() },
            None => Changes::Unknown("there is no bitmap".into()),
        };
        let (name, volume, bytes) =
            ("scsi0".into(), "local:100/vm-100-disk-0.raw".into(), self.image.len() as u64);
        let disks =
            vec![DiskSource { name, volume, bytes, export, token: Some(self.time.to_string()), changes }];
        let attachments = [("qemu-server.conf".into(), Attachment::Text("memory: 512\n".into()))].into();
        let labels = [("notes".into(), "one, two\n100 %".into())].into();
        (
            server,
            Save { repository: VM.into(), time: self.time, labels, attachments, disks, ..Save::default() },
        )
    }

    pub(crate) fn try_back_up(&mut self, site: &Site) -> Result<Saved, Error> {
        let (_server, save) = self.request();
        let saved = site.run(save)?;
        (self.since, self.ranges) = (saved.backup.disks[0].token.clone(), Vec::new());
        Ok(saved)
    }

    #[track_caller]
    pub(crate) fn back_up(&mut self, site: &Site) -> Saved {
        self.try_back_up(site).unwrap_or_else(|error| panic!("{error:?}\n{}", site.log()))
    }
}
