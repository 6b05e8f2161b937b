//! Changes settings in `etc/quorate/node.toml`, and keeps its comments and other lines.

use std::{fs, io, os::unix::fs::PermissionsExt as _};

use crate::{atomic_file::AtomicWrite, paths::Root};

/// Mode of a new file.
const MODE: u32 = 0o644;

/// Sets string keys atomically, creating the file if necessary.
///
/// # Errors
/// If the file cannot be read or written, or the edit would not have exactly the intended effect.
pub fn set(root: &Root, settings: &[(&str, String)]) -> io::Result<()> {
    let path = root.node_toml();
    let (text, mode) = match fs::read_to_string(&path) {
        Ok(text) => (text, fs::metadata(&path)?.permissions().mode() & 0o777),
        Err(error) if error.kind() == io::ErrorKind::NotFound => (String::new(), MODE),
        Err(error) => return Err(error),
    };
    let text = settings.iter().try_fold(text, |text, (key, value)| with(&text, key, value))?;
    AtomicWrite::new().mode(mode).create_parents().write(&path, text)
}

/// Replaces the line of `key`, or appends one.
fn with(text: &str, key: &str, value: &str) -> io::Result<String> {
    let value = toml::Value::String(value.to_owned());
    let mut wanted = text.parse::<toml::Table>().map_err(io::Error::other)?;
    if wanted.insert(key.to_owned(), value.clone()).as_ref() == Some(&value) {
        return Ok(text.to_owned());
    }
    let setting = format!("{key} = {value}");
    let sets_key = |line: &&str| {
        line.split_once('=').is_some_and(|(left, _)| left.trim().trim_matches(['"', '\'']) == key)
    };
    let mut lines: Vec<&str> = text.lines().collect();
    match lines.iter().position(sets_key) {
        Some(index) => lines[index] = &setting,
        None => lines.push(&setting),
    }
    let edited = lines.join("\n") + "\n";
    if edited.parse::<toml::Table>().is_ok_and(|found| found == wanted) {
        Ok(edited)
    } else {
        Err(io::Error::other(format!("'{key}' must be set on a single line")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_line_of_the_key_changes() {
        let text = "#name = \"x\"\n \"name\"='hp1'\nfurther_addresses = []";
        assert_eq!(
            with(text, "name", "hp2").unwrap(),
            "#name = \"x\"\nname = \"hp2\"\nfurther_addresses = []\n"
        );
        assert_eq!(with(text, "address", "::1").unwrap(), format!("{text}\naddress = \"::1\"\n"));
        assert_eq!(with(text, "name", "hp1").unwrap(), text);
    }

    #[test]
    fn a_value_that_spans_lines_is_not_damaged() {
        assert!(with("name = \"\"\"\nhp1\"\"\"\n", "name", "hp2").is_err());
    }
}
