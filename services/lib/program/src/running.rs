//! A started program, and the checks of its limits.
//!
//! Its streams are files in memory. Unlike with pipes, a daemon that the program starts cannot delay their end, and the
//! program gets no SIGPIPE in the middle of a change if its caller is killed.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    process::ExitStatus,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Instant,
};

use nix::{
    sys::{
        memfd::{MFdFlags, memfd_create},
        signal::{Signal, kill},
    },
    unistd::Pid,
};

use crate::{CHECK_INTERVAL, Error, Limits, Output, Program};

/// Dropping it kills a program that has not exited in time.
pub(crate) struct Running {
    name: String,
    /// The process, or the negated ID of its group.
    pub(crate) target: Pid,
    /// Set once the process has exited. Its ID may then belong to another process.
    has_exited: Arc<AtomicBool>,
    stdout: File,
    stderr: File,
    limits: Limits,
    began: Instant,
    is_terminated: bool,
}

impl Running {
    /// Starts a program, and a thread that waits for it and then calls `on_exit`.
    pub(crate) fn start(
        program: Program,
        on_exit: impl FnOnce(io::Result<ExitStatus>) + Send + 'static,
    ) -> Result<Self, Error> {
        let Program {
            mut command,
            package,
            input,
            stdout: stdout_target,
            stderr: stderr_target,
            limits,
            on_start,
        } = program;
        let name = command.get_program().to_string_lossy().into_owned();
        let start = || {
            let (stdout, stderr) = (memory_file(&[])?, memory_file(&[])?);
            if let Some(input) = input {
                command.stdin(memory_file(&input)?);
            }
            let stream = |target: Option<Arc<OwnedFd>>, capture: &File| {
                target.as_deref().map_or(capture.as_fd(), AsFd::as_fd).try_clone_to_owned()
            };
            command.stdout(stream(stdout_target, &stdout)?).stderr(stream(stderr_target, &stderr)?);
            let mut child = command.spawn()?;
            let kept: Vec<_> = on_start.into_iter().map(|started| started(child.id())).collect();
            let pid = child.id().cast_signed();
            let target = Pid::from_raw(if limits.grace.is_some() { -pid } else { pid });
            let (name, began, exited) = (name.clone(), Instant::now(), Arc::new(AtomicBool::new(false)));
            let has_exited = exited.clone();
            let running =
                Self { name, target, has_exited, stdout, stderr, limits, began, is_terminated: false };
            thread::Builder::new().name("program".to_owned()).spawn(move || {
                let status = child.wait();
                exited.store(true, Ordering::Relaxed);
                await_group(target, began, limits);
                drop(kept);
                on_exit(status);
            })?;
            Ok(running)
        };
        start().map_err(|error: io::Error| match package {
            Some(package) if error.kind() == io::ErrorKind::NotFound => Error::Missing(name, package),
            _ => Error::Io(name, error),
        })
    }

    /// The output once it is complete. `exit` is what `on_exit` has got, if it has been called.
    pub(crate) fn check(&mut self, exit: Option<io::Result<ExitStatus>>) -> Result<Option<Output>, Error> {
        let Limits { deadline, mib, lines, grace, .. } = self.limits;
        let late = self.began.elapsed().checked_sub(deadline);
        if let Some(late) = late.filter(|_| exit.is_none() || self.is_terminated) {
            if exit.is_some() || grace.is_none_or(|grace| self.is_terminated && late >= grace) {
                return Err(Error::TimedOut(self.name.clone(), deadline));
            }
            if !std::mem::replace(&mut self.is_terminated, true) {
                self.signal(Signal::SIGTERM);
            }
            return Ok(None);
        }
        let failed = |error| Error::Io(self.name.clone(), error);
        let (status, limit) = (exit.transpose().map_err(failed)?, mib << 20);
        let length = |file: &File| file.metadata().map(|file| file.len()).map_err(failed);
        let is_long = length(&self.stdout)?.max(length(&self.stderr)?) > limit;
        match lines {
            None if is_long => return Err(Error::TooLong(self.name.clone(), mib)),
            None if status.is_none() => return Ok(None),
            _ => {}
        }
        let text = |file: &File| {
            let mut bytes = vec![0; length(file)?.min(limit) as usize];
            file.read_exact_at(&mut bytes, 0).map_err(failed)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let (mut stdout, mut is_cut) = (text(&self.stdout)?, false);
        if let Some(lines) = lines {
            let ends = stdout.match_indices('\n').take(lines).zip(1..);
            let (end, count) = ends.last().map_or((0, 0), |((at, _), count)| (at + 1, count));
            is_cut = is_long || count == lines;
            if is_cut {
                stdout.truncate(end);
            }
        }
        let Some(status) = is_cut.then(ExitStatus::default).or(status) else { return Ok(None) };
        Ok(Some(Output { status, stdout, stderr: text(&self.stderr)?, is_cut, program: self.name.clone() }))
    }

    fn signal(&self, signal: Signal) {
        // The children of a terminated program may have outlived it.
        if self.is_terminated || !self.has_exited.load(Ordering::Relaxed) {
            // This fails only if the target is gone.
            let _ = kill(self.target, signal);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.limits.is_detached {
            self.signal(Signal::SIGKILL);
        }
    }
}

/// After the deadline, gives the children of a program that has exited the rest of the time to clean up.
#[expect(clippy::disallowed_methods, reason = "only polling shows the end of a group; the wait is bounded")]
fn await_group(group: Pid, began: Instant, limits: Limits) {
    let is_in_grace = |late| limits.grace.is_some_and(|grace| late < grace);
    while began.elapsed().checked_sub(limits.deadline).is_some_and(is_in_grace) && kill(group, None).is_ok() {
        thread::sleep(CHECK_INTERVAL);
    }
}

fn memory_file(content: &[u8]) -> io::Result<File> {
    let file = File::from(memfd_create("program", MFdFlags::MFD_CLOEXEC)?);
    file.write_all_at(content, 0)?;
    Ok(file)
}
