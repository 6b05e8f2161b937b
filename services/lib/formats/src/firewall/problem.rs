//! Errors and warnings about the firewall files, bounded in number and length.

use std::fmt;

/// Errors, and separately warnings, that are listed for one file. The rest are counted.
pub const PER_FILE_MAX: usize = 100;
/// Problems that are listed for all files together. The rest are counted.
const TOTAL_MAX: usize = 1000;
/// Characters of one message. Messages quote the input, which may be a megabyte long.
const TEXT_MAX: usize = 500;

/// An error or a warning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The file, as a path in the config store; empty if the problem is not about a file.
    pub file: String,
    /// The line, from 1; 0 if it is about the whole file.
    pub line: usize,
    /// The cause and the remedy.
    pub text: String,
    /// The file applies as written nevertheless.
    pub is_warning: bool,
    /// What applies instead of the invalid line, such as `line skipped`. Empty while an earlier version of the file applies.
    pub effect: String,
}

impl Problem {
    /// An error.
    #[must_use]
    pub fn error(file: &str, line: usize, text: impl fmt::Display) -> Self {
        let text = printable(&text.to_string());
        Self { file: file.to_owned(), line, text, is_warning: false, effect: String::new() }
    }

    /// A warning.
    #[must_use]
    pub fn warning(file: &str, line: usize, text: impl fmt::Display) -> Self {
        Self { is_warning: true, ..Self::error(file, line, text) }
    }

    /// The same with an effect.
    #[must_use]
    pub fn with_effect(self, effect: impl Into<String>) -> Self {
        Self { effect: effect.into(), ..self }
    }

    /// The text followed by the effect.
    #[must_use]
    pub fn message(&self) -> String {
        if self.effect.is_empty() { self.text.clone() } else { format!("{} ({})", self.text, self.effect) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.file.as_str(), self.line) {
            ("", _) => {}
            (file, 0) => write!(f, "{file}: ")?,
            (file, line) => write!(f, "{file}:{line}: ")?,
        }
        f.write_str(&self.message())
    }
}

/// Cuts the middle out of a long message, and keeps control characters away from the reader's terminal.
fn printable(text: &str) -> String {
    let visible = |letter: char| if letter.is_control() { char::REPLACEMENT_CHARACTER } else { letter };
    let length = text.chars().count();
    if length <= TEXT_MAX {
        return text.chars().map(visible).collect();
    }
    let (head, tail) = (text.chars().take(TEXT_MAX / 4), text.chars().skip(length - TEXT_MAX * 3 / 4));
    head.chain("...".chars()).chain(tail).map(visible).collect()
}

/// The problems of one file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Problems {
    listed: Vec<Problem>,
    errors: usize,
    warnings: usize,
}

impl Problems {
    /// Adds one; past the limit it is only counted.
    pub fn push(&mut self, problem: Problem) {
        let count = if problem.is_warning { &mut self.warnings } else { &mut self.errors };
        *count += 1;
        if *count <= PER_FILE_MAX {
            self.listed.push(problem);
        }
    }

    /// Whether any is an error.
    #[must_use]
    pub const fn has_errors(&self) -> bool {
        self.errors > 0
    }

    /// Those that are listed, and a line for the rest.
    #[must_use]
    pub fn list(&self) -> Vec<Problem> {
        let mut all = self.listed.clone();
        let more = self.errors.saturating_sub(PER_FILE_MAX) + self.warnings.saturating_sub(PER_FILE_MAX);
        if let Some(first) = self.listed.first().filter(|_| more > 0) {
            let text = format!("{more} more problems are not listed: the limit is {PER_FILE_MAX} per file");
            all.push(Problem::warning(&first.file, 0, text));
        }
        all
    }
}

/// Sorts by file and line, lists each problem once, and applies the limit, which drops warnings before errors.
pub fn tidy(problems: &mut Vec<Problem>) {
    problems.sort();
    problems.dedup_by(|next, kept| {
        let is_same = (&next.file, next.line, &next.text) == (&kept.file, kept.line, &kept.text);
        if is_same {
            // An empty effect sorts first.
            kept.effect = std::mem::take(&mut next.effect);
        }
        is_same
    });
    let more = problems.len().saturating_sub(TOTAL_MAX);
    if more > 0 {
        problems.sort_by_key(|problem| problem.is_warning);
        problems.truncate(TOTAL_MAX);
        let text = format!("{more} more problems are not listed: the limit is {TOTAL_MAX}");
        problems.push(Problem::warning("", 0, text));
    }
}
