//! Input from the user: a question on the terminal, for what cannot be taken back, and a secret in a file.

use std::{
    io::{self, BufRead as _, IsTerminal as _, Write as _},
    path::Path,
};

use crate::{
    error::Error,
    output::{printable, printable_lines},
};

/// Asks on standard error, and gives the line that was typed.
///
/// # Errors
/// [`Error::NotConfirmed`] if nobody can be asked, [`Error::ReadInput`].
pub(crate) fn ask(question: &str) -> Result<String, Error> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Error::NotConfirmed);
    }
    let mut stderr = io::stderr().lock();
    write!(stderr, "{}", printable_lines(question))?;
    stderr.flush()?;
    let mut line = String::new();
    stdin.lock().read_line(&mut line).map_err(Error::unreadable("/dev/stdin"))?;
    Ok(line)
}

/// Asks a question that must be answered with `y` or `yes`.
///
/// # Errors
/// [`Error::NotConfirmed`] for any other answer, and those of [`ask`].
pub(crate) async fn confirm(question: String) -> Result<(), Error> {
    let line = blocking(move || ask(&question)).await?;
    if matches!(line.trim(), "y" | "yes") { Ok(()) } else { Err(Error::NotConfirmed) }
}

/// The secret in the file that an `option` names. restic reads its own password file in the same way.
///
/// # Errors
/// If the file is unreadable or empty.
pub(crate) fn secret_file(option: &str, path: &Path) -> Result<String, Error> {
    let text = std::fs::read_to_string(path).map_err(Error::unreadable(path))?;
    match text.trim_start_matches('\u{feff}').trim() {
        "" => Err(Error::invalid(format!(
            "--{option}: the file '{}' is empty",
            printable(&path.to_string_lossy())
        ))),
        secret => Ok(secret.to_owned()),
    }
}

/// Waits for the user on another thread, so that the connection to the gateway stays alive.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Start(error.into()))?
}
