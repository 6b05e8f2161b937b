//! Reads a new password.

use std::io::{self, BufRead as _, IsTerminal as _};

use crate::error::Error;

/// A new password: typed twice, or the first line of standard input.
pub(crate) fn read_new() -> Result<String, Error> {
    let unreadable = |source| Error::ReadInput { path: "standard input".into(), source };
    if !io::stdin().is_terminal() {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map_err(unreadable)?;
        return given(line.trim_end_matches(['\r', '\n']).to_owned());
    }
    let first = rpassword::prompt_password("New password: ").map_err(unreadable)?;
    let second = rpassword::prompt_password("Retype new password: ").map_err(unreadable)?;
    if first != second {
        return Err(Error::invalid("password: the passwords do not match"));
    }
    given(first)
}

/// An empty password would mean "as before" to the node.
fn given(password: String) -> Result<String, Error> {
    if password.is_empty() {
        return Err(Error::invalid("password: no password was provided on standard input"));
    }
    Ok(password)
}
