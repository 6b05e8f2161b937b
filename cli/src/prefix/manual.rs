//! The type of the tables of Proxmox VE's commands and options. Source: the synopses of the manual pages of Proxmox VE 9.

use clap::error::ErrorKind;

/// The documented names of some programs, including those that Quorate lacks: they decide which prefixes are unique.
pub(super) struct Manual {
    /// The subcommands of each command. Aliases (`qm resize`) are left out, because they match only in full.
    pub(super) subcommands: &'static [(&'static str, &'static str)],
    /// The options of each command that Quorate has too, in one or more lists. `net#` stands for `net0`, `net1` and so on.
    pub(super) options: &'static [(&'static str, &'static str)],
    /// Those that Quorate does not implement.
    pub(super) gaps: &'static [Gap],
}

/// Subcommands or options that Quorate does not implement.
pub(super) struct Gap {
    /// The commands that have them, separated by `|`.
    pub(super) commands: &'static str,
    /// Separated by spaces, each in the notation of its [`Form`].
    names: &'static str,
    pub(super) is_harmless: bool,
    /// The actual behavior, or the remedy.
    pub(super) note: &'static str,
}

/// The syntax of a name in a [`Gap`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// `name`.
    Subcommand,
    /// `--name=`.
    Value,
    /// A boolean, with the value that asks for what happens anyway and is accepted silently: 0 for `--name`, 1 for `--name!`.
    Flag(bool),
}

impl Gap {
    /// Options that are dropped with a warning.
    pub(super) const fn ignored(commands: &'static str, names: &'static str, note: &'static str) -> Self {
        Self { commands, names, is_harmless: true, note }
    }

    /// Subcommands or options that are an error.
    pub(super) const fn rejected(commands: &'static str, names: &'static str, note: &'static str) -> Self {
        Self { commands, names, is_harmless: false, note }
    }

    /// Its names, without their notation.
    pub(super) fn names(&self) -> impl Iterator<Item = (&'static str, Form)> + use<> {
        self.names.split(' ').map(|name| match name.strip_prefix("--") {
            None => (name, Form::Subcommand),
            Some(name) if name.ends_with('=') => (name.trim_end_matches('='), Form::Value),
            Some(name) => (name.trim_end_matches('!'), Form::Flag(name.ends_with('!'))),
        })
    }

    /// The warning about a use of one of the names.
    ///
    /// # Errors
    /// It is rejected.
    pub(super) fn report(&self, path: &str, written: &str) -> Result<String, clap::Error> {
        if self.is_harmless {
            return Ok(format!("'{path} {written}' is ignored: {}", self.note));
        }
        let message = format!("'{path} {written}' is not supported: {}\n", self.note);
        Err(clap::Error::raw(ErrorKind::UnknownArgument, message))
    }
}
