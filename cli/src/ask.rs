//! A question on the terminal, for what cannot be taken back.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use crate::{error::Error, output::printable_lines};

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
    let read = stdin.lock().read_line(&mut line);
    read.map_err(|source| Error::ReadInput { path: "/dev/stdin".into(), source })?;
    Ok(line)
}
