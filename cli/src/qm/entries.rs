//! `--KEY VALUE`: the keys of a configuration, and the few options that stand among them.

use quorate_formats::{
    guest::{import, references},
    syntax::property::{self, Part},
};
use quorate_proto::guest::v1::{ConfigEntry, CreateRequest, GuestType, RestoreRequest};

use super::disk::absolute_source;
use crate::{error::Error, output::note};

/// What stood behind a machine's number.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Entries {
    /// Keys to set.
    pub(crate) set: Vec<ConfigEntry>,
    /// Keys to remove.
    pub(crate) delete: Vec<String>,
    /// Text keys that were given an empty value.
    pub(crate) cleared: Vec<String>,
    /// Keys whose pending change is discarded.
    pub(crate) revert: Vec<String>,
    /// The configuration must have this digest.
    pub(crate) digest: String,
    /// Start the machine afterwards.
    pub(crate) start: bool,
    /// Although it is locked.
    pub(crate) skip_lock: bool,
}

impl Entries {
    /// Rejects the options that need an existing configuration.
    pub(crate) fn for_new_guest(self) -> Result<Self, Error> {
        if !self.delete.is_empty() || !self.revert.is_empty() || !self.digest.is_empty() {
            return Err(Error::invalid("--delete, --revert and --digest are valid only with `set`"));
        }
        Ok(self)
    }

    /// The request for a new guest with these keys.
    pub(crate) fn into_create(mut self, kind: GuestType, vmid: u32) -> CreateRequest {
        let pool = self.take("pool").unwrap_or_default();
        CreateRequest {
            vmid,
            entries: self.set,
            start: self.start,
            r#type: kind.into(),
            pool,
            ..Default::default()
        }
    }

    /// The request for a restore, in which these keys replace those of the archive.
    pub(crate) fn into_restore(mut self, vmid: u32, archive: String) -> Result<RestoreRequest, Error> {
        let unique = self.take_optional_flag("unique")?;
        Ok(RestoreRequest {
            vmid,
            archive,
            storage: self.take("storage").unwrap_or_default(),
            unique: unique == Some(true),
            keep_identity: unique == Some(false),
            force: self.take_flag("force")?,
            pool: self.take("pool").unwrap_or_default(),
            start: self.start,
            entries: self.set,
            ..Default::default()
        })
    }

    /// Removes an option that is no configuration key, and returns its last value.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.set.extract_if(.., |entry| entry.key == name).last().map(|entry| entry.value)
    }

    /// Like [`Self::take`], for a boolean.
    pub(crate) fn take_flag(&mut self, name: &str) -> Result<bool, Error> {
        Ok(self.take_optional_flag(name)? == Some(true))
    }

    /// Like [`Self::take_flag`]; `None` if the option is not given.
    fn take_optional_flag(&mut self, name: &str) -> Result<Option<bool>, Error> {
        let Some(value) = self.take(name) else { return Ok(None) };
        property::boolean(&value)
            .map(Some)
            .ok_or_else(|| Error::invalid(format!("invalid value '{value}' for --{name}: expected 0 or 1")))
    }
}

/// Reads the words; all mistakes at once.
pub(crate) fn read(words: &[String]) -> Result<Entries, Error> {
    let mut entries = Entries::default();
    let mut mistakes = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix("--").or_else(|| word.strip_prefix('-')) else {
            mistakes.push(format!("unexpected argument '{word}': expected --KEY VALUE"));
            continue;
        };
        let (key, attached) = match option.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (option, None),
        };
        match key {
            "start" => entries.start = flag(attached, &mut words),
            "skiplock" => entries.skip_lock = flag(attached, &mut words),
            "dryrun" => put(&mut entries, key, u8::from(flag(attached, &mut words)).to_string()),
            _ => match attached.or_else(|| words.next().cloned()) {
                Some(value) => put(&mut entries, key, value),
                None if key == "cipassword" => put(&mut entries, key, String::new()),
                None => mistakes.push(format!("--{key} requires a value")),
            },
        }
    }
    if !mistakes.is_empty() {
        return Err(Error::Parameters(mistakes));
    }
    entries.set.iter().filter_map(unit_hint).for_each(|hint| note(&hint));
    super::cloudinit::read_inputs(&mut entries.set)?;
    Ok(entries)
}

/// The remedy for a size with a unit, which guestd rejects.
fn unit_hint(ConfigEntry { key, value }: &ConfigEntry) -> Option<String> {
    let first = value.split(',').next()?;
    let (size, expected) = match key.as_str() {
        "memory" | "balloon" | "swap" => (first, "a number of MiB, such as 2048"),
        _ if references::is_volume_key(key) => {
            (first.split_once(':')?.1, "STORAGE:SIZE in GiB, such as local:8")
        }
        _ => return None,
    };
    let number = size.trim_end_matches(|letter: char| "KMGTBI".contains(letter.to_ascii_uppercase()));
    (number != size && number.parse::<f64>().is_ok())
        .then(|| format!("--{key} takes {expected}, without a unit"))
}

fn flag(attached: Option<String>, words: &mut std::slice::Iter<'_, String>) -> bool {
    let next = words.as_slice().first().filter(|word| property::boolean(word).is_some()).cloned();
    if attached.is_none() && next.is_some() {
        words.next();
    }
    attached.or(next).as_deref().and_then(property::boolean) != Some(false)
}

pub(super) fn key_list(value: &str) -> impl Iterator<Item = String> {
    value.split([',', ';', ' ']).filter(|key| !key.is_empty()).map(str::to_owned)
}

fn put(entries: &mut Entries, key: &str, value: String) {
    match key {
        "delete" => entries.delete.extend(key_list(&value)),
        "revert" => entries.revert.extend(key_list(&value)),
        "cdrom" => put(entries, "ide2", format!("{value},media=cdrom")),
        "description" | "tags" if value.trim().is_empty() => entries.cleared.push(key.to_owned()),
        "digest" => entries.digest = value,
        _ if references::is_disk_key(key) => {
            let source =
                |part: Part<'_>| (part.key == Some(import::OPTION)).then(|| absolute_source(part.value));
            entries
                .set
                .push(ConfigEntry { key: key.to_owned(), value: property::replace_values(&value, source) });
        }
        _ => entries.set.push(ConfigEntry { key: key.to_owned(), value }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &[&str]) -> Result<Entries, Error> {
        read(&line.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn keys_values_and_options_are_told_apart() {
        let read = words(&[
            "--memory",
            "512",
            "-name=web1",
            "--args",
            "-device x",
            "--start",
            "--skiplock",
            "0",
            "--delete",
            "a,b",
        ]);
        let read = read.unwrap();
        let set: Vec<(&str, &str)> =
            read.set.iter().map(|entry| (entry.key.as_str(), entry.value.as_str())).collect();
        assert_eq!(set, [("memory", "512"), ("name", "web1"), ("args", "-device x")]);
        assert_eq!(
            (read.start, read.skip_lock, read.delete),
            (true, false, vec!["a".to_owned(), "b".to_owned()])
        );
    }

    #[test]
    fn only_a_size_with_a_unit_draws_a_hint() {
        let hint = |key: &str, value: &str| unit_hint(&ConfigEntry { key: key.into(), value: value.into() });
        assert!(hint("memory", "2G").unwrap().contains("MiB"));
        assert!(hint("scsi0", "local:8gb,ssd=1").unwrap().contains("GiB"));
        assert_eq!(
            [hint("memory", "2"), hint("scsi0", "local:8,size=8G"), hint("name", "2G")],
            [None, None, None]
        );
    }

    #[test]
    fn all_mistakes_are_told_at_once() {
        let Err(Error::Parameters(mistakes)) = words(&["memory", "--name"]) else { panic!("refused") };
        assert_eq!(
            mistakes,
            ["unexpected argument 'memory': expected --KEY VALUE", "--name requires a value"]
        );
    }
}
