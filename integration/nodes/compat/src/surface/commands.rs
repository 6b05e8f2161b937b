//! Commands and their flags, as the programs themselves report and accept them.
//!
//! | item | meaning |
//! |---|---|
//! | `--force`, `-f` | a flag that can be given without a value |
//! | `--root=` | a flag that takes a value |
//! | `--layout=legacy`, `argument1=bash` | one of the enumerated values of a flag or positional argument |
//! | `default(--timeout)=10s` | the default of a flag or positional argument, if it is a value and not a description |
//! | `arguments=2` | an accepted number of positional arguments |
//! | `$QUORATE_ROOT` | an environment variable that stands in for a flag |
//! | `usage-error=255` | the program's exit code for an unknown flag |

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use tempfile::TempDir;

use super::Surface;

/// Flags that `--help` does not list: the prefix of the commands that have them, and their items.
const HIDDEN: [(&str, &str); 7] = [
    ("pvecm create", "--link2= --link3= --link4= --link5= --link6= --link7="),
    ("pvecm add", "--link2= --link3= --link4= --link5= --link6= --link7="),
    ("ha-manager add", "--max-restart= --max-relocate="),
    ("ha-manager set", "--max-restart= --max-relocate="),
    ("qm shutdown", "--force-stop"),
    ("pct shutdown", "--force-stop"),
    ("pct migrate", "--targetstorage="),
];

/// Aliases of subcommands that `--help` does not list.
const HIDDEN_COMMANDS: [&str; 2] = ["pct move_volume", "qm move_disk"];

/// The programs of one directory, confined to an empty root.
pub struct Programs {
    dir: PathBuf,
    root: TempDir,
}

impl Programs {
    /// The programs in `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), root: tempfile::tempdir().expect("a directory") }
    }

    /// Records every command of every program in the directory.
    #[must_use]
    pub fn record(&self) -> Surface {
        let entries = std::fs::read_dir(&self.dir).expect("a directory of programs");
        let names = entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
        let (mut surface, mut pending): (_, Vec<String>) = (Surface::default(), names.collect());
        pending.extend(HIDDEN_COMMANDS.map(str::to_owned));
        while let Some(command) = pending.pop() {
            let Some(mut help) = self.describe(&command) else { continue };
            let hidden =
                HIDDEN.iter().filter(|(own, _)| *own == command).flat_map(|(_, items)| items.split(' '));
            let alias =
                (help.items.contains("--output-format=") && !command.contains(' ')).then_some("--output=");
            for item in hidden.chain(alias) {
                assert!(self.accepts(&command, item), "{command} does not accept {item}");
                help.items.insert(item.to_owned());
            }
            // `help` prints the help of its parent, with the same subcommands.
            pending.extend(
                help.subcommands
                    .iter()
                    .filter(|name| *name != "help")
                    .map(|name| format!("{command} {name}")),
            );
            surface.add(&command, help.items);
        }
        surface
    }

    /// What these programs have of the commands in `released`. A flag that is no longer listed counts if it is still accepted.
    #[must_use]
    pub fn observe(&self, released: &Surface) -> Surface {
        let mut surface = Surface::default();
        for (command, items) in &released.0 {
            let Some(help) = self.describe(command) else { continue };
            let unlisted = items.difference(&help.items).filter(|item| item.starts_with('-'));
            surface.add(command, unlisted.filter(|item| self.accepts(command, item)).cloned());
            surface.add(command, help.items);
        }
        surface
    }

    fn run(&self, command: &str, flags: &[&str]) -> Option<Output> {
        let mut words = command.split(' ');
        let mut process = Command::new(self.dir.join(words.next()?));
        process.env("QUORATE_ROOT", self.root.path()).env("QUORATE_PLAYGROUND", self.root.path());
        process.args(words).args(flags).stdin(Stdio::null()).output().ok()
    }

    /// `None` if there is no such command.
    fn describe(&self, command: &str) -> Option<Help> {
        let output = self.run(command, &["--help"])?;
        let mut help = Help::parse(&String::from_utf8_lossy(&output.stdout));
        if command.contains(' ') {
            return output.status.success().then_some(help);
        }
        // A program without `--help` exists all the same.
        if self.run(command, &["--version"])?.status.success() {
            help.items.insert("--version".to_owned());
        }
        let code = self.run(command, &["--no-such-flag"])?.status.code()?;
        help.items.insert(format!("usage-error={code}"));
        Some(help)
    }

    /// Whether the parser accepts a flag. `--help` follows it, so the command is never executed.
    fn accepts(&self, command: &str, item: &str) -> bool {
        // No value is valid for every flag: for a placeholder, only the flag itself must be known.
        let any_value = item.ends_with('=');
        // It is not 1, which every switch accepts as a boolean.
        let flag = if any_value { format!("{item}2") } else { item.to_owned() };
        self.run(command, &[&flag, "--help"]).is_some_and(|output| {
            output.status.success()
                || any_value && !String::from_utf8_lossy(&output.stderr).contains("error: unexpected")
        })
    }
}

/// What the `--help` of one command lists.
#[derive(Debug, Default)]
struct Help {
    items: BTreeSet<String>,
    /// With their aliases.
    subcommands: Vec<String>,
}

impl Help {
    fn parse(text: &str) -> Self {
        let mut help = Self::default();
        let (mut required, mut count, mut is_variadic) = (0, 0, false);
        for (section, entry) in entries(text) {
            let head = entry.split("  ").next().and_then(|head| head.lines().next()).unwrap_or_default();
            if section == "Commands:" {
                help.subcommands.push(head.to_owned());
                help.subcommands.extend(aliases(&entry));
            } else if section == "Arguments:" {
                count += 1;
                required += usize::from(head.starts_with('<'));
                is_variadic |= head.ends_with("...");
                help.items.extend(values(&entry).iter().map(|value| format!("argument{count}={value}")));
                help.items.extend(default(&format!("argument{count}"), &entry));
            } else if head.starts_with('-') {
                help.add_flag(head, &entry);
            }
        }
        if count > 0 {
            help.items
                .extend((required..=count + usize::from(is_variadic)).map(|n| format!("arguments={n}")));
        } else if text.contains("Usage:") && help.subcommands.is_empty() {
            help.items.insert("arguments=0".to_owned());
        }
        help
    }

    /// `head` is like `-o, --output-format <FORMAT>` or `--force[=<0|1>]`.
    fn add_flag(&mut self, head: &str, entry: &str) {
        let (names, value) = head.split_at(head.find(['<', '[']).unwrap_or(head.len()));
        let names = names.split([',', ' ', '=', '.']).filter(|name| !name.is_empty()).map(str::to_owned);
        let names: Vec<String> = names.collect();
        for name in names.iter().cloned().chain(aliases(entry)) {
            if !value.is_empty() {
                self.items.insert(format!("{name}="));
            }
            if !value.starts_with('<') {
                self.items.insert(name);
            }
        }
        let long = names.last().expect("a flag has a name");
        self.items.extend(values(entry).iter().map(|value| format!("{long}={value}")));
        self.items.extend(default(long, entry));
        let variables = annotation(entry, "env");
        self.items.extend(
            variables.iter().filter_map(|text| text.split('=').next()).map(|name| format!("${name}")),
        );
    }
}

/// The entries of all sections after the usage line: the section's heading, and the entry's lines without their indentation.
fn entries(text: &str) -> Vec<(&str, String)> {
    let (mut entries, mut section): (Vec<(&str, String)>, _) = (Vec::new(), "");
    for line in
        text.lines().skip_while(|line| !line.starts_with("Usage:")).filter(|line| !line.trim().is_empty())
    {
        let content = line.trim_start();
        match (line.len() - content.len(), entries.last_mut()) {
            (0, _) => section = line,
            // A long flag without a short one is indented by six.
            (2 | 6, _) => entries.push((section, content.to_owned())),
            (_, Some((own, entry))) if *own == section => *entry += &format!("\n{content}"),
            _ => {}
        }
    }
    entries
}

/// The list in an annotation such as `[aliases: ls, dir]`, which may be wrapped.
fn annotation(entry: &str, label: &str) -> Vec<String> {
    let entry = entry.replace('\n', " ");
    let list = entry.split_once(&format!("[{label}: ")).and_then(|(_, rest)| rest.split_once(']'));
    list.map(|(list, _)| list.split(", ").map(str::to_owned).collect()).unwrap_or_default()
}

/// The item for an annotation such as `[default: 10s; add: 2m]`.
fn default(name: &str, entry: &str) -> Option<String> {
    let text = annotation(entry, "default").join(", ");
    let value = text.split(';').next().filter(|value| !value.is_empty() && !value.contains(' '))?;
    Some(format!("default({name})={value}"))
}

fn aliases(entry: &str) -> Vec<String> {
    [annotation(entry, "alias"), annotation(entry, "aliases")].concat()
}

/// Enumerated values, from either of clap's two layouts.
fn values(entry: &str) -> Vec<String> {
    let listed = entry.lines().skip_while(|line| *line != "Possible values:");
    let listed = listed.filter_map(|line| line.strip_prefix("- ")?.split(':').next()).map(str::to_owned);
    listed.chain(annotation(entry, "possible values")).collect()
}
