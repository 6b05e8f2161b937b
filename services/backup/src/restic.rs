//! Runs stock restic against [gateways](Gateway). Its credentials are in its environment, and are valid for this run only.

use std::{env, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use backup_format::{Id, crypto::random};
use quorate_backup::ErrorKind;
use quorate_program::{NO_DEADLINE, Output, Program};

use crate::{Job, Result, gateway::Gateway, parallel::RUNTIME};

/// How often the gateways and the job are checked.
const TICK: Duration = Duration::from_millis(25);

/// Runs a program that is killed when its parent ends.
const TIED: [&str; 2] = ["setpriv", "--pdeathsig=KILL"];

/// A command line of restic.
pub(crate) struct Restic<'a> {
    pub(crate) program: Program,
    gateways: Vec<&'a Gateway>,
}

impl<'a> Restic<'a> {
    /// `wrapper` precedes the program's name.
    pub(crate) fn new(gateway: &'a Gateway, wrapper: &[String], arguments: &[&str]) -> Self {
        // Without its gateway, an orphan would retry for minutes and keep a container's volumes mounted. A change of the
        // user clears the signal, so it is set again after the wrapper.
        let mut program = Program::new(TIED[0], "util-linux").args(&TIED[1..]);
        if !wrapper.is_empty() {
            program = program.args(wrapper).args(TIED);
        }
        program = program.arg("restic");
        let command = program.command().env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("RESTIC_REPOSITORY", &gateway.address).env("RESTIC_PASSWORD", &gateway.password);
        // A wrapper's child must end with it, so the whole group is killed.
        let program = program.args(arguments).deadline(NO_DEADLINE).output_mib(64).in_own_group();
        Self { program, gateways: vec![gateway] }
    }

    pub(crate) fn args(self, arguments: impl IntoIterator<Item = String>) -> Self {
        Self { program: self.program.args(arguments), ..self }
    }

    /// Limits its transfers, in bytes per second.
    pub(crate) fn rate(self, option: &str, rate: Option<u64>) -> Self {
        self.args(rate.filter(|rate| *rate > 0).map(|rate| format!("{option}={}", rate.div_ceil(1024))))
    }

    /// Sets the source of `restic copy`.
    pub(crate) fn source(mut self, gateway: &'a Gateway) -> Self {
        let command = self.program.command();
        command
            .env("RESTIC_FROM_REPOSITORY", &gateway.address)
            .env("RESTIC_FROM_PASSWORD", &gateway.password);
        self.gateways.push(gateway);
        self
    }

    /// Runs it, whatever its exit status. A fault of the target or a cancellation kills it, and is the error.
    pub(crate) fn output(mut self, job: &Job) -> Result<Output> {
        if !quorate_program::is_installed("restic") {
            return Err(ErrorKind::Host.error("restic is missing; install the package restic"));
        }
        // Without a cache, restic loads each directory with a request of its own. It may run as any user, so the
        // directory is writable for all, and is protected by a name that only its environment contains.
        let cache = tempfile::Builder::new().prefix("quorate-restic-").tempdir().and_then(|outer| {
            let inner = outer.path().join(Id(random()).to_string());
            fs::create_dir(&inner)?;
            fs::set_permissions(outer.path(), fs::Permissions::from_mode(0o711))?;
            fs::set_permissions(&inner, fs::Permissions::from_mode(0o777))?;
            self.program.command().env("RESTIC_CACHE_DIR", inner);
            Ok(outer)
        });
        let _cache = cache
            .map_err(|error| ErrorKind::Host.error(format!("cannot create a cache for restic: {error}")))?;
        let check =
            || self.gateways.iter().find_map(|gateway| gateway.failure()).map_or_else(|| job.check(), Err);
        let mut output = RUNTIME.block_on(async {
            let mut running = Box::pin(self.program.output());
            loop {
                let result = tokio::time::timeout(TICK, &mut running).await;
                check()?;
                if let Ok(result) = result {
                    return result.map_err(|error| ErrorKind::Host.error(error));
                }
            }
        })?;
        for gateway in self.gateways {
            output.stderr = output.stderr.replace(&gateway.token, "***");
        }
        Ok(output)
    }

    /// Runs it, and returns its standard output. `purpose` completes "cannot".
    pub(crate) fn run(self, job: &Job, purpose: &str) -> Result<String> {
        let output = self.output(job)?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let mentions = |words: &[&str]| words.iter().any(|word| output.stderr.contains(word));
        let kind = if mentions(&["verification failed", "not found in", "wrong data", "hash does not match"])
        {
            ErrorKind::Damaged
        } else {
            ErrorKind::Host
        };
        Err(kind.error(format!("cannot {purpose}: {}", cause(&output))))
    }
}

/// The first lines of restic's errors. The last ones are only a summary, or a stack trace.
pub(crate) fn cause(output: &Output) -> String {
    let lines = output.stderr.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<String> =
        lines.take(3).map(|line| format!("{:.300}", line.replace(char::is_control, " "))).collect();
    if lines.is_empty() { output.message() } else { format!("restic: {}", lines.join("; ")) }
}
