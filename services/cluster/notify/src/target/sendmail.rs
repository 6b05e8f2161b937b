//! Hands a mail to the host's MTA.
//!
//! Postfix and Exim need set-ID programs and a writable spool, which clusterd's sandbox denies. Under systemd, sendmail
//! therefore runs as a transient unit. Its streams are files, since `systemd-run --pipe` needs D-Bus.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use quorate_program::Program;

use super::{
    Failure, Host,
    mail::{Addressing, LOCAL},
};
use crate::notification::{Notification, line};

const SYSTEMD_RUN: [&str; 6] = [
    "--quiet",
    "--collect",
    "--description=Quorate: sendmail",
    // Makes systemd-run wait for the exit status.
    "--service-type=oneshot",
    "--property=TimeoutStartSec=15",
    // Exim delivers in a child that outlives sendmail.
    "--property=KillMode=process",
];

/// Removed also when the attempt is cancelled.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub(super) async fn send(mail: &Addressing, notification: &Notification, host: &Host) -> Result<(), Failure> {
    let program = host.root.as_path().join("usr/sbin/sendmail");
    if !program.exists() {
        return Err(format!(
            "{} does not exist; install Postfix or Exim, or use an SMTP target",
            program.display()
        )
        .into());
    }
    let text = mail.compose(notification)?.replace("\r\n", "\n");
    Ok(run(&program, mail, &text, host).await.map_err(|error| format!("sendmail failed: {error}"))?)
}

async fn run(program: &Path, mail: &Addressing, text: &str, host: &Host) -> io::Result<()> {
    let name = format!("sendmail-{:016x}", rand::random::<u64>());
    let scratch = Scratch(host.root.run_dir().join(&name));
    DirBuilder::new().mode(0o700).create(&scratch.0)?;
    let (input, errors) = (scratch.0.join("mail"), scratch.0.join("errors"));
    fs::write(&input, text)?;
    let mut command = Command::new(program);
    if host.has_systemd && host.root.as_path() == Path::new("/") {
        command = Command::new("systemd-run");
        command.args(SYSTEMD_RUN).arg(format!("--unit=quorate-{name}"));
        command.arg(format!("--property=StandardInput=file:{}", input.display()));
        command.arg(format!("--property=StandardError=append:{}", errors.display())).arg("--").arg(program);
    }
    let plain = |address: &lettre::Address| address.to_string().trim_end_matches(LOCAL).to_owned();
    command.args(["-i", "-f", &plain(&mail.from), "--"]).args(mail.to.iter().map(plain));
    let log = File::options().append(true).create(true).open(&errors)?;
    let sendmail = Program::in_callers_locale(command).input(text).stderr_to(log);
    let status = sendmail.output().await.map_err(io::Error::other)?.status;
    if status.success() {
        return Ok(());
    }
    let mut output = Vec::new();
    File::open(errors)?.take(1024).read_to_end(&mut output)?;
    Err(io::Error::other(
        String::from_utf8_lossy(&output).lines().next().map_or_else(|| status.to_string(), line),
    ))
}
