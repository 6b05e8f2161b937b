//! The status output of corosync's tools, which monitoring checks parse. They are symbolic links to `pvecm`.
//!
//! Options, text and exit statuses are those of corosync 3.1. The node's root comes from `QUORATE_ROOT`.

mod cfgtool;
mod quorumtool;

use std::{
    env,
    ffi::OsString,
    io::{self, Write as _},
    process::ExitCode,
};

use clap::{
    Parser,
    error::{ContextKind, ErrorKind},
};

use crate::{
    client::{self, Client},
    error::Error,
    exit::Exit,
    global::Global,
    output::{Format, Output, printable, remark},
};

/// Runs `corosync-cfgtool` with these arguments, the program's name first.
pub(crate) fn cfgtool(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    run(arguments, cfgtool::show).into()
}

/// Runs `corosync-quorumtool` with these arguments, the program's name first.
pub(crate) fn quorumtool(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    run(arguments, quorumtool::show).into()
}

/// Every failure has the exit status 1.
fn run<A: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    show: impl AsyncFnOnce(A, &Client) -> Result<(String, Exit), Error>,
) -> Exit {
    let command = A::command();
    let args = match A::try_parse_from(arguments) {
        Ok(args) => args,
        Err(error) => {
            match (error.kind(), error.get(ContextKind::InvalidArg), command.get_after_help()) {
                (ErrorKind::UnknownArgument, Some(option), Some(remedy)) => {
                    remark(
                        "error",
                        &format!("'{}' is not supported. {remedy}", printable(&option.to_string())),
                    );
                }
                _ => drop(error.print()),
            }
            return if error.use_stderr() { Exit::EngineFailed } else { Exit::Success };
        }
    };
    let root = env::var_os("QUORATE_ROOT").unwrap_or_else(|| "/".into()).into();
    let global = Global::local(root);
    let shown = client::block_on(&global, command.get_name(), async |client| {
        let (text, exit) = show(args, client).await?;
        match Output::new(Format::Text, &mut io::stdout().lock()).file(text.as_bytes()) {
            Err(error) if !error.is_broken_pipe() => Err(error),
            _ => Ok(exit),
        }
    });
    shown.unwrap_or_else(|error| {
        let _ = writeln!(io::stderr().lock(), "{}", error.report());
        Exit::EngineFailed
    })
}
