//! Standard output: the output options of all programs, and their formats.
//!
//! `println!` panics when the reader of a pipe is gone; everything here reports it as an error instead, and
//! [`crate::error`] treats a broken pipe as success.
//!
//! Text may come from any user or guest, so control characters are escaped here. Only [`Output::raw`] passes them to a terminal.

mod table;
mod yaml;

use std::{
    borrow::Cow,
    fmt,
    io::{self, IsTerminal as _, Write},
    sync::OnceLock,
};

use serde::Serialize;
use serde_json::Value;

pub(crate) use self::table::{bordered, columns, header, table_of, tabulate};
use crate::{
    args::BooleanArg as _,
    error::{Error, Report},
};

/// What the answer should look like.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text, compatible with parsers of the original tool's output
    #[default]
    Text,
    /// JSON on one line; commands that report progress print one document per line
    Json,
    /// Indented JSON
    JsonPretty,
    /// YAML
    Yaml,
}

/// The output options of every program. Source: "Output format options" in the Proxmox VE Administration Guide.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct OutputOptions {
    /// Output format
    #[arg(
        id = "output",
        short = 'o',
        long = "output-format",
        alias = "output",
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    pub(crate) format: Format,
    /// Omit the borders of tables
    #[arg(long, global = true)]
    noborder: bool,
    /// Omit the headers of tables
    #[arg(long, global = true)]
    noheader: bool,
    /// With 0, tables with borders show times as Unix seconds
    #[arg(long, global = true, boolean())]
    human_readable: Option<bool>,
    /// Print only warnings and errors, unless a format other than text is chosen
    #[arg(long, global = true)]
    pub(crate) quiet: bool,
}

/// The options of this process. The functions that lay out a table read them here, so that no command has to pass them on.
static ACTIVE: OnceLock<OutputOptions> = OnceLock::new();

impl OutputOptions {
    /// Their long names.
    pub(crate) const NAMES: [&str; 5] = ["human-readable", "noborder", "noheader", "output-format", "quiet"];

    /// Applies the options to this process, and returns its output.
    pub(crate) fn activate(self, out: &mut dyn Write) -> Output<'_> {
        Output::new(ACTIVE.get_or_init(|| self).format, out)
    }

    fn active() -> Self {
        ACTIVE.get().copied().unwrap_or_default()
    }
}

/// A time for a cell of a [`bordered`] table.
pub(crate) fn time_cell(time: Option<prost_types::Timestamp>) -> String {
    match OutputOptions::active().human_readable {
        Some(false) => time.map(|time| time.seconds.to_string()),
        _ => crate::time::timestamp(time.as_ref()).map(crate::time::local),
    }
    .unwrap_or_default()
}

/// Writes answers to a stream in the format that was asked for.
pub(crate) struct Output<'a> {
    format: Format,
    out: &'a mut dyn Write,
}

impl<'a> Output<'a> {
    /// An output in this format to this stream.
    pub(crate) fn new(format: Format, out: &'a mut dyn Write) -> Self {
        Self { format, out }
    }

    /// Whether the JSON document is printed instead of text, in any of its formats.
    pub(crate) fn is_json(&self) -> bool {
        self.format != Format::Text
    }

    /// Prints an answer: the text, or the document.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn answer(
        &mut self,
        document: &impl Serialize,
        text: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        if self.format == Format::Text && OutputOptions::active().quiet {
            return Ok(());
        }
        self.answer_despite_quiet(document, text)
    }

    /// Like [`Self::answer`], for a secret that cannot be shown again.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn answer_despite_quiet(
        &mut self,
        document: &impl Serialize,
        text: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        let json = |json: serde_json::Result<String>| json.map(|json| format!("{}\n", printable_json(&json)));
        let printed = match self.format {
            Format::Text => Ok(printable_lines(&text()).into_owned()),
            Format::Json => json(serde_json::to_string(document)),
            Format::JsonPretty => json(serde_json::to_string_pretty(document)),
            Format::Yaml => serde_json::to_value(document).map(|value| yaml::document(&value)),
        };
        self.raw(printed.map_err(io::Error::from)?.as_bytes())
    }

    /// Prints objects. Their text is a [`bordered`] table with the columns that `keys` names, separated by spaces.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn list(&mut self, keys: &str, objects: impl IntoIterator<Item = Value>) -> Result<(), Error> {
        let objects = Vec::from_iter(objects);
        self.answer(&objects, || table::of_objects(&keys.split(' ').collect::<Vec<_>>(), &objects))
    }

    /// Prints the answer of a command that has nothing to report: no text, or an empty JSON object.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn done(&mut self) -> Result<(), Error> {
        self.answer(&serde_json::json!({}), String::new)
    }

    /// Prints one element of a stream at once; its text is one line.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn line(
        &mut self,
        document: &impl Serialize,
        text: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        self.answer(document, || text() + "\n")
    }

    /// Prints the content of a file: as it is, unless standard output is a terminal.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn file(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if io::stdout().is_terminal() {
            return self.raw(printable_lines(&String::from_utf8_lossy(bytes)).as_bytes());
        }
        self.raw(bytes)
    }

    /// Prints bytes as they are, whatever the format.
    ///
    /// # Errors
    /// When the stream refuses.
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.out.write_all(bytes)?;
        Ok(self.out.flush()?)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: {}", self.reason, printable_lines(&self.message))?;
        self.details.iter().try_for_each(|detail| write!(f, "\n  {}", printable_lines(detail)))
    }
}

/// Prints remarks to standard error, one per line; remarks that cannot be printed are lost.
pub(crate) fn remark(kind: &str, text: &str) {
    let _ = io::stderr().write_all(printable_lines(&format!("{kind}: {text}\n")).as_bytes());
}

/// Prints a warning to standard error.
pub(crate) fn warn(text: impl AsRef<str>) {
    remark("warning", text.as_ref());
}

/// Prints a note to standard error.
pub(crate) fn note(text: impl AsRef<str>) {
    remark("note", text.as_ref());
}

/// Prints each of the texts as a warning.
pub(crate) fn warn_all(warnings: &[String]) {
    warnings.iter().for_each(warn);
}

/// The steps of a dry run, below the `verdict` that they can be taken.
pub(crate) fn dry_run_text(verdict: &str, steps: &[String]) -> String {
    let steps: String = steps.iter().map(|step| format!("  - {step}\n")).collect();
    format!("{verdict}; nothing was changed. Steps:\n{steps}")
}

/// `None` for an empty text, which is how the API says that there is none.
pub(crate) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Guest IDs, separated by commas.
pub(crate) fn vmid_list(vmids: &[u32]) -> String {
    vmids.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

/// A name as it may be shown on a terminal: control characters become escapes, such as `\n`.
pub(crate) fn printable(name: &str) -> Cow<'_, str> {
    replace_controls(name, |letter, _| Some(letter.escape_default().to_string()))
}

/// Like [`printable`], but keeps tabs and line ends.
pub(crate) fn printable_lines(text: &str) -> Cow<'_, str> {
    replace_controls(text, |letter, rest| {
        let is_layout = matches!(letter, '\n' | '\t') || rest.starts_with("\r\n");
        (!is_layout).then(|| letter.escape_default().to_string())
    })
}

/// The same JSON without DEL and the C1 controls, which its strings may contain unescaped.
fn printable_json(json: &str) -> Cow<'_, str> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(format: Format, print: impl FnOnce(&mut Output<'_>) -> Result<(), Error>) -> String {
        let mut out = Vec::new();
        print(&mut Output::new(format, &mut out)).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn json_is_one_line_unless_it_is_to_be_pretty() {
        let answer = |out: &mut Output<'_>| out.answer(&[1], || "one\n".to_owned());
        assert_eq!(printed(Format::Text, answer), "one\n");
        assert_eq!(printed(Format::Json, answer), "[1]\n");
        assert_eq!(printed(Format::JsonPretty, answer), "[\n  1\n]\n");
        assert_eq!(printed(Format::Yaml, answer), "---\n- 1\n");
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
}
