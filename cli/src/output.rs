//! Standard output: text for people and old parsers, JSON for programs.
//!
//! `println!` panics when the reader of a pipe is gone; everything here reports it as an error instead, and
//! [`crate::error`] treats a broken pipe as success.
//!
//! Text may come from any user or guest, so control characters are escaped here. Only [`Output::raw`] passes them to a terminal.

use std::{
    borrow::Cow,
    io::{self, IsTerminal as _, Write},
};

use serde::Serialize;

use crate::error::Error;

/// What the answer should look like.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text, compatible with parsers of the original tool's output
    #[default]
    Text,
    /// One JSON document; streaming commands print one document per line
    Json,
}

/// Writes answers to a stream in the format that was asked for.
pub struct Output<'a> {
    format: Format,
    out: &'a mut dyn Write,
}

impl<'a> Output<'a> {
    /// An output in this format to this stream.
    pub fn new(format: Format, out: &'a mut dyn Write) -> Self {
        Self { format, out }
    }

    /// Whether JSON was asked for.
    #[must_use]
    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints an answer: the text, or the document, pretty.
    ///
    /// # Errors
    /// When the stream refuses.
    pub fn answer(&mut self, document: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Error> {
        match self.format {
            Format::Text => self.out.write_all(printable_lines(&text()).as_bytes())?,
            Format::Json => {
                self.out.write_all(
                    printable_json(&serde_json::to_string_pretty(document).map_err(io::Error::from)?)
                        .as_bytes(),
                )?;
                self.out.write_all(b"\n")?;
            }
        }
        Ok(self.out.flush()?)
    }

    /// Prints one element of a stream on one line, at once.
    ///
    /// # Errors
    /// When the stream refuses.
    pub fn line(&mut self, document: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Error> {
        match self.format {
            Format::Text => self.out.write_all(printable_lines(&text()).as_bytes())?,
            Format::Json => self.out.write_all(
                printable_json(&serde_json::to_string(document).map_err(io::Error::from)?).as_bytes(),
            )?,
        }
        self.out.write_all(b"\n")?;
        Ok(self.out.flush()?)
    }

    /// Prints the content of a file: as it is, unless standard output is a terminal.
    ///
    /// # Errors
    /// When the stream refuses.
    pub fn file(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if io::stdout().is_terminal() {
            return self.raw(printable_lines(&String::from_utf8_lossy(bytes)).as_bytes());
        }
        self.raw(bytes)
    }

    /// Prints bytes as they are, whatever the format.
    ///
    /// # Errors
    /// When the stream refuses.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.out.write_all(bytes)?;
        Ok(self.out.flush()?)
    }
}

/// Prints remarks to standard error, one per line; remarks that cannot be printed are lost.
pub fn remark(kind: &str, text: &str) {
    let _ = io::stderr().write_all(printable_lines(&format!("{kind}: {text}\n")).as_bytes());
}

/// A name as it may be shown on a terminal: control characters become escapes, such as `\n`.
#[must_use]
pub fn printable(name: &str) -> Cow<'_, str> {
    replace_controls(name, |letter, _| Some(letter.escape_default().to_string()))
}

/// Like [`printable`], but keeps tabs and line ends.
#[must_use]
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    replace_controls(text, |letter, rest| {
        let is_layout = matches!(letter, '\n' | '\t') || rest.starts_with("\r\n");
        (!is_layout).then(|| letter.escape_default().to_string())
    })
}

/// The same JSON without DEL and the C1 controls, which its strings may contain unescaped.
#[must_use]
pub fn printable_json(json: &str) -> Cow<'_, str> {
    replace_controls(json, |letter, _| (letter != '\n').then(|| format!("\\u{:04x}", u32::from(letter))))
}

/// `escape` gets each control character and the text from there on, and returns `None` to keep it.
fn replace_controls(text: &str, escape: fn(char, &str) -> Option<String>) -> Cow<'_, str> {
    let (mut shown, mut copied) = (String::new(), 0);
    for (at, letter) in text.char_indices().filter(|(_, letter)| letter.is_control()) {
        if let Some(escaped) = escape(letter, &text[at..]) {
            shown.extend([&text[copied..at], escaped.as_str()]);
            copied = at + letter.len_utf8();
        }
    }
    if copied == 0 { Cow::Borrowed(text) } else { Cow::Owned(shown + &text[copied..]) }
}

/// Lays rows out in columns: left-aligned, two spaces between, nothing behind the last.
#[must_use]
pub fn columns(rows: &[Vec<String>]) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..count).map(|column| width(column).unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        text.push_str(cells.join("  ").trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(format: Format, print: impl FnOnce(&mut Output<'_>) -> Result<(), Error>) -> String {
        let mut out = Vec::new();
        print(&mut Output::new(format, &mut out)).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn text_is_printed_as_it_stands_and_json_pretty() {
        let answer = |out: &mut Output<'_>| out.answer(&[1], || "one\n".to_owned());
        assert_eq!(printed(Format::Text, answer), "one\n");
        assert_eq!(printed(Format::Json, answer), "[\n  1\n]\n");
    }

    #[test]
    fn an_element_of_a_stream_is_one_line_in_either_format() {
        let line = |out: &mut Output<'_>| out.line(&[1], || "one".to_owned());
        assert_eq!(printed(Format::Text, line), "one\n");
        assert_eq!(printed(Format::Json, line), "[1]\n");
    }

    #[test]
    fn a_name_never_controls_the_terminal() {
        assert_eq!(printable("nodes/hp1 ü"), "nodes/hp1 ü");
        assert_eq!(printable("a\nb\t\u{1b}[31m"), r"a\nb\t\u{1b}[31m");
    }

    #[test]
    fn no_answer_controls_the_terminal_but_raw_data_is_unchanged() {
        let text = "a\tb\r\n\u{1b}[2J\r\u{9b}\u{7f}ü\n";
        let answer = |out: &mut Output<'_>| out.answer(&text, || text.to_owned());
        assert_eq!(printed(Format::Text, answer), "a\tb\r\n\\u{1b}[2J\\r\\u{9b}\\u{7f}ü\n");
        let json = printed(Format::Json, answer);
        assert!(!json.trim_end().contains(char::is_control), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        assert_eq!(printed(Format::Text, |out| out.raw(text.as_bytes())), text);
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["ID", "EXPIRES"], ["abcdef", "never"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(columns(&rows), "ID      EXPIRES\nabcdef  never\n");
    }
}
