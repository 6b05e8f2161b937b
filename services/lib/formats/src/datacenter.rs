//! `datacenter.cfg`: cluster-wide options. Source: datacenter.cfg(5).

use std::{ops::Range, str::FromStr};

use quorate_types::Vmid;

use crate::{
    cidr::{Cidr, CidrError},
    paths::DATACENTER_CFG,
    settings::{self, DATACENTER, Finding, Support, Values, excerpt},
    syntax::{
        key_value::{KeyValueFile, Line},
        property::{self, Properties, PropertyError},
    },
};

/// The effect of an invalid value of `migration`, as the end of a finding.
const MIGRATIONS_FAIL: &str = "; migrations fail until this is corrected";

/// The default number of concurrent starts. A start mostly waits, so the number of cores is no measure for it.
const PARALLEL_STARTS: u32 = 16;
/// The most concurrent migrations of a drain.
const PARALLEL_MIGRATIONS_MAX: u32 = 16;

/// The file. Values are validated when they are read, so an error in one option does not affect the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, derive_more::Display)]
pub struct DatacenterConfig(KeyValueFile);

impl DatacenterConfig {
    /// Reads the file. A missing file is equivalent to an empty one.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self(KeyValueFile::parse(text))
    }

    /// The value of a key. Of a repeated key, the last line with a value wins.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.values(key).rfind(|value| !value.is_empty())
    }

    /// `migration`, or in its absence the older `migration_unsecure`.
    ///
    /// # Errors
    /// [`MigrationError`] for an invalid value of `migration`.
    pub fn migration(&self) -> Result<MigrationSettings, MigrationError> {
        if let Some(text) = self.get("migration").filter(|text| has_options(text)) {
            return text.parse();
        }
        let is_insecure = self.get("migration_unsecure").and_then(property::boolean) == Some(true);
        let kind = if is_insecure { MigrationType::Insecure } else { MigrationType::Secure };
        Ok(MigrationSettings { kind, network: None })
    }

    /// The network of `replication`, or else that of `migration`; `None` for the nodes' own addresses.
    ///
    /// # Errors
    /// [`MigrationError`] for an invalid network.
    pub fn replication_network(&self) -> Result<Option<Cidr>, MigrationError> {
        let own = self.get("replication").and_then(|value| property::find(value, "network"));
        match own.filter(|network| !network.is_empty()) {
            Some(network) => Ok(Some(network.parse::<Cidr>()?)),
            None => Ok(self.migration()?.network),
        }
    }

    /// The limit that `bwlimit` sets for migrations, in bytes per second.
    #[must_use]
    pub fn migration_bwlimit(&self) -> Option<u64> {
        migration_bwlimit(self.get("bwlimit"))
    }

    /// `max_workers`; `None` if it is missing or invalid.
    fn max_workers(&self) -> Option<u32> {
        parse_max_workers(self.get("max_workers")?)
    }

    /// How many guests a node starts at once.
    #[must_use]
    pub fn parallel_starts(&self) -> u32 {
        self.max_workers().unwrap_or(PARALLEL_STARTS)
    }

    /// How many guests a drain moves from a node at once; `None` leaves that to the caller.
    #[must_use]
    pub fn parallel_migrations(&self) -> Option<usize> {
        self.max_workers().map(|workers| workers.min(PARALLEL_MIGRATIONS_MAX) as usize)
    }

    /// `next-id`: the VMIDs that are assigned automatically. An invalid bound counts as the default.
    #[must_use]
    pub fn next_ids(&self) -> Range<u32> {
        let bound = |key| property::find(self.get("next-id")?, key)?.parse::<u32>().ok();
        let upper = bound("upper").unwrap_or(u32::MAX).min(Vmid::MAX + 1);
        bound("lower").unwrap_or(0).max(Vmid::MIN)..upper
    }

    /// `placement: memory-overcommit=`, in percent of a node's capacity; `None` for `auto`. An invalid value counts as `auto`.
    #[must_use]
    pub fn memory_overcommit(&self) -> Option<u32> {
        let percent = property::find(self.get("placement")?, "memory-overcommit")?.parse().ok()?;
        (100..=1000).contains(&percent).then_some(percent)
    }

    /// `placement: require-failover-capacity=`. An invalid value counts as off.
    #[must_use]
    pub fn requires_failover_capacity(&self) -> bool {
        let value =
            self.get("placement").and_then(|value| property::find(value, "require-failover-capacity"));
        value.and_then(property::boolean) == Some(true)
    }

    /// `placement: replica-timeout=`: how long the node of a synchronous replica may be offline before another node gets the
    /// replica. An invalid value counts as the default, 30 minutes.
    #[must_use]
    pub fn replica_timeout(&self) -> std::time::Duration {
        let value = self.get("placement").and_then(|value| property::find(value, "replica-timeout"));
        value.and_then(parse_replica_timeout).unwrap_or(std::time::Duration::from_mins(30))
    }

    /// `crs: ha-auto-rebalance=` and its options; `None` if it is off, or if `ha=` does not compare loads. An invalid value
    /// counts as the default.
    #[must_use]
    pub fn auto_rebalance(&self) -> Option<AutoRebalance> {
        let option = |key: &str| property::find(self.get("crs")?, key);
        let number = |key: &str, max: u32, default: u32| {
            let value = option(&format!("ha-auto-rebalance-{key}")).and_then(|value| value.parse().ok());
            value.filter(|value| *value <= max).unwrap_or(default)
        };
        let is_on = option("ha-auto-rebalance").and_then(property::boolean) == Some(true);
        (is_on && matches!(option("ha"), Some("static" | "dynamic"))).then(|| AutoRebalance {
            threshold: number("threshold", 100, 30),
            margin: number("margin", 100, 10),
            hold: std::time::Duration::from_secs(10) * number("hold-duration", 8640, 3),
            all_guests: self.get("placement").and_then(|value| property::find(value, "rebalance"))
                == Some("all"),
        })
    }

    /// `ha: lease=`, the least lifetime of a node's HA lease. `pvecm doctor` reports an invalid value.
    #[must_use]
    pub fn ha_lease(&self) -> Option<std::time::Duration> {
        parse_ha_lease(property::find(self.get("ha")?, "lease")?)
    }

    /// `ha: shutdown_policy=`. An invalid value counts as the default; `pvecm doctor` reports it.
    #[must_use]
    pub fn shutdown_policy(&self) -> ShutdownPolicy {
        match self.get("ha").and_then(|value| property::find(value, "shutdown_policy")) {
            Some("freeze") => ShutdownPolicy::Freeze,
            Some("failover") => ShutdownPolicy::Failover,
            Some("migrate") => ShutdownPolicy::Migrate,
            _ => ShutdownPolicy::Conditional,
        }
    }
}

/// Parses the value of `max_workers`.
#[must_use]
pub fn parse_max_workers(text: &str) -> Option<u32> {
    text.parse().ok().filter(|workers| *workers > 0)
}

/// Parses the value of `placement: replica-timeout=`.
pub(crate) fn parse_replica_timeout(text: &str) -> Option<std::time::Duration> {
    text.parse().ok().filter(|seconds| *seconds >= 10).map(std::time::Duration::from_secs)
}

/// Parses the value of `ha: lease=`.
pub(crate) fn parse_ha_lease(text: &str) -> Option<std::time::Duration> {
    text.parse().ok().filter(|seconds| (10..=120).contains(seconds)).map(std::time::Duration::from_secs)
}

/// Whether a property string has a part with a value, unlike `,` or `network=`.
fn has_options(text: &str) -> bool {
    property::parts(text).any(|part| !part.value.is_empty())
}

/// All findings of the file. Those of `migration` come from its reader, so they tell whether migrations fail.
pub(crate) fn check(text: &str) -> Vec<Finding> {
    const KEY: &str = "migration";
    let config = DatacenterConfig::parse(text);
    let value = config.get(KEY);
    let of_table = value.map(|value| DATACENTER.check(KEY, value)).unwrap_or_default();
    let of_reader = match (config.migration(), value) {
        (Err(error), _) => {
            Some(Finding::invalid(KEY, Support::Rejected, format!("{error}{MIGRATIONS_FAIL}")))
        }
        (Ok(_), Some(value))
            if !has_options(value) || property::parts(value).any(|part| part.value.is_empty()) =>
        {
            let reason = format!("'{}' has an empty value, which is ignored", excerpt(value));
            Some(Finding::invalid(KEY, Support::Ignored, reason))
        }
        (Ok(_), _) => None,
    };
    let others = DATACENTER.check_lines(text).into_iter().filter(|found| !of_table.contains(found));
    Finding::collect(of_reader.into_iter().chain(others))
}

/// The warnings for the writer of the file, each beginning with its name: all findings but valid settings without effect.
#[must_use]
pub fn mistakes(content: &[u8]) -> Vec<String> {
    let config = DatacenterConfig::parse(&String::from_utf8_lossy(content));
    let is_valid = |found: &Finding| {
        let Some(value) = config.get(&found.key).filter(|_| !found.is_invalid) else { return false };
        match DATACENTER.row(&found.key, value).map(|row| row.values) {
            Some(Values::Options { schema, .. }) => {
                property::parts(value).all(|part| part.key.is_some_and(|option| schema.knows(option)))
            }
            row => row.is_some(),
        }
    };
    let text = |found: Finding| {
        if found.key == DATACENTER_CFG { found.to_string() } else { format!("{DATACENTER_CFG}: {found}") }
    };
    settings::check_file(DATACENTER_CFG, content)
        .into_iter()
        .filter(|found| !is_valid(found))
        .map(text)
        .collect()
}

/// The first [mistake](mistakes) in one line, without the effect that it would have if it were stored.
pub(crate) fn fault(line: &str) -> Option<String> {
    let mistake = mistakes(line.as_bytes()).into_iter().next()?;
    let cause = mistake.strip_prefix(DATACENTER_CFG).unwrap_or(&mistake).trim_start_matches(": ");
    let cause = cause.trim_end_matches(MIGRATIONS_FAIL).trim_end_matches(" is ignored");
    Some(match Line::parse(line).entry() {
        Some((key, "")) => format!("{}: the value is empty; remove the line", excerpt(key)),
        _ => cause.replacen("ignored: ", "", 1).trim_end_matches(", which").to_owned(),
    })
}

/// The settings of continuous rebalancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AutoRebalance {
    /// The imbalance above which a guest is moved, in percent.
    pub threshold: u32,
    /// By how much a move must lower the imbalance, in percent of it.
    pub margin: u32,
    /// How long the threshold must be exceeded.
    pub hold: std::time::Duration,
    /// Whether guests that HA does not manage are moved too.
    pub all_guests: bool,
}

/// What happens to the HA resources of a node that shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ShutdownPolicy {
    /// `freeze` on a reboot, `failover` on a power-off.
    #[default]
    Conditional,
    /// They stop and wait for the node.
    Freeze,
    /// They stop and are recovered on other nodes.
    Failover,
    /// They move to other nodes.
    Migrate,
}

/// The transport of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MigrationType {
    /// Encrypted, with both nodes authenticated by their certificates.
    #[default]
    Secure,
    /// Unencrypted, for a private network.
    Insecure,
}

impl MigrationType {
    /// The value in the file.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Secure => "secure",
            Self::Insecure => "insecure",
        }
    }
}

impl FromStr for MigrationType {
    type Err = MigrationError;

    fn from_str(text: &str) -> Result<Self, MigrationError> {
        match text {
            "secure" => Ok(Self::Secure),
            "insecure" => Ok(Self::Insecure),
            _ => Err(MigrationError::Type(text.to_owned())),
        }
    }
}

/// The value of `migration`: `[type=]secure|insecure[,network=CIDR]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MigrationSettings {
    /// The transport.
    pub kind: MigrationType,
    /// The migration network; `None` for the nodes' own addresses.
    pub network: Option<Cidr>,
}

/// An invalid value of `migration`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MigrationError {
    /// The type is invalid or missing.
    #[error("invalid migration type '{}': expected 'secure' or 'insecure'", excerpt(.0))]
    Type(String),
    /// The network is invalid.
    #[error(transparent)]
    Network(#[from] CidrError),
    /// There is a network but no type.
    #[error("a migration network needs the type in front: 'migration: secure,network={0}'")]
    NetworkWithoutType(Cidr),
    /// An option is unknown.
    #[error("unknown migration option '{}': expected 'type' or 'network'", excerpt(.0))]
    Unknown(String),
    /// The property string is malformed.
    #[error(transparent)]
    Property(#[from] PropertyError),
}

impl FromStr for MigrationSettings {
    type Err = MigrationError;

    fn from_str(text: &str) -> Result<Self, MigrationError> {
        let mut options = Properties::parse(text, Some("type"))?;
        let mut take = |key| options.take(key).filter(|value| !value.is_empty());
        let (kind, network) = (take("type"), take("network"));
        if let Some((key, _)) = options.iter().next() {
            return Err(MigrationError::Unknown(key.to_owned()));
        }
        match (kind, network.map(|text| text.parse::<Cidr>()).transpose()?) {
            (None, Some(network)) => Err(MigrationError::NetworkWithoutType(network)),
            (kind, network) => Ok(Self { kind: kind.unwrap_or_default().parse()?, network }),
        }
    }
}

/// The lowest migration limit among `bwlimit` values of the datacenter and of storages, in bytes per second.
///
/// A value such as `default=1024,migration=2048` is in KiB/s and may have fractions. `migration` overrides `default`, and 0 means
/// unlimited. Source: datacenter.cfg(5), pvesm(1).
#[must_use]
pub fn migration_bwlimit<'a>(values: impl IntoIterator<Item = &'a str>) -> Option<u64> {
    let limit = |value: &str| {
        let kib =
            |key| property::find(value, key)?.parse::<f64>().ok().filter(|kib| (0.0..=1e12).contains(kib));
        let bytes = (kib("migration").or_else(|| kib("default"))? * 1024.0) as u64;
        (bytes > 0).then_some(bytes)
    };
    values.into_iter().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn migration(file: &str) -> Result<MigrationSettings, MigrationError> {
        DatacenterConfig::parse(file).migration()
    }

    #[test]
    fn the_settings_of_datacenter_cfg_name_type_and_network() {
        let both = MigrationSettings { kind: MigrationType::Secure, network: "10.1.2.0/24".parse().ok() };
        for file in [
            "migration: secure,network=10.1.2.0/24",
            "\u{feff}migration:network=10.1.2.0/24,type=secure,\r\n",
            "migration: insecure\n\t migration : secure , network = 10.1.2.0/24 \n# migration: insecure\n",
        ] {
            assert_eq!(migration(file), Ok(both), "{file}");
        }
        let insecure = MigrationSettings { kind: MigrationType::Insecure, network: None };
        assert_eq!(migration("migration: type=insecure"), Ok(insecure));
    }

    #[test]
    fn a_network_without_a_type_is_refused_and_so_is_nonsense() {
        let error = "network=10.1.2.0/24".parse::<MigrationSettings>().unwrap_err();
        assert_eq!(error, MigrationError::NetworkWithoutType("10.1.2.0/24".parse().unwrap()));
        for bad in ["", ",", "tls", "secure,insecure", "secure,speed=1", "secure,network=10"] {
            assert!(bad.parse::<MigrationSettings>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_empty_value_or_a_bad_line_about_something_else_does_not_block_migration() {
        for file in [
            "migration: ",
            "migration: ,",
            "migration: type=",
            "migration: secure,network=",
            "nonsense\nbwlimit: fast\nha:\n: 1\nmigration: secure,\n",
        ] {
            assert_eq!(migration(file), Ok(MigrationSettings::default()), "{file}");
        }
        assert_eq!(migration("migration: insecure\nmigration:\n").unwrap().kind, MigrationType::Insecure);
    }

    #[test]
    fn each_mistake_is_reported_once_and_valid_settings_are_not() {
        let reported = |file: &str| mistakes(file.as_bytes());
        let valid = "# note\nkeyboard: de\nbwlimit: clone=5\nha: shutdown_policy=migrate\nmigration: secure,network=::/0,\n";
        assert_eq!(reported(valid), [""; 0]);
        for (file, expected) in [
            ("migration: network=10.1.2.0/24", "needs the type in front"),
            ("migration: secure,network=10.1.2.0", "invalid network '10.1.2.0'"),
            ("migration: secure,netwrok=10.1.2.0/24", "unknown migration option 'netwrok'"),
            ("migration: fast", "migrations fail until this is corrected"),
            ("migration: type=", "has an empty value"),
            ("migration: secure\nmigration:", "line 2 is ignored"),
            ("migration: secure\nmigration: insecure", "repeated"),
            ("Migraton: insecure", "did you mean 'migration'?"),
            ("keyboard: de\rlanguage: de\r", "datacenter.cfg: Proxmox VE and"),
            ("migration insecure", "expected 'key: value'"),
            ("bwlimit: migraton=5", "unknown option 'migraton'"),
            ("bwlimit: default=fast", "invalid value 'default=fast'"),
        ] {
            let found = reported(file);
            assert!(found.len() == 1 && found[0].contains(expected), "{file}: {found:?}");
        }
    }

    #[test]
    fn migration_unsecure_applies_only_without_migration() {
        let kind = |file: &str| migration(file).unwrap().kind;
        assert_eq!(kind("keyboard: de\n"), MigrationType::Secure);
        assert_eq!(kind("migration_unsecure: 1\n"), MigrationType::Insecure);
        assert_eq!(kind("migration_unsecure: Yes\n"), MigrationType::Insecure);
        assert_eq!(kind("migration_unsecure: 1\nmigration: secure\n"), MigrationType::Secure);
    }

    #[test]
    fn an_invalid_placement_option_is_reported_and_counts_as_the_default() {
        for (value, percent, is_required, is_valid) in [
            ("memory-overcommit=150,require-failover-capacity=1", Some(150), true, true),
            ("memory-overcommit=auto,require-failover-capacity=0", None, false, true),
            ("memory-overcommit=99", None, false, false),
            ("memory-overcommit=1.5,require-failover-capacity=yes", None, true, false),
            ("require-failover-capacity=always", None, false, false),
        ] {
            let file = format!("placement: {value}\n");
            let config = DatacenterConfig::parse(&file);
            assert_eq!(
                (config.memory_overcommit(), config.requires_failover_capacity()),
                (percent, is_required)
            );
            assert_eq!(mistakes(file.as_bytes()).is_empty(), is_valid, "{value}");
        }
    }

    #[test]
    fn an_ha_lease_outside_its_range_is_reported_and_not_applied() {
        for (value, seconds) in
            [("10", Some(10)), ("120", Some(120)), ("9", None), ("121", None), ("1m", None)]
        {
            let file = format!("ha: shutdown_policy=freeze,lease={value}\n");
            assert_eq!(DatacenterConfig::parse(&file).ha_lease().map(|lease| lease.as_secs()), seconds);
            assert_eq!(mistakes(file.as_bytes()).is_empty(), seconds.is_some(), "{value}");
        }
    }

    #[test]
    fn the_shutdown_policy_defaults_to_conditional() {
        let policy = |file: &str| DatacenterConfig::parse(file).shutdown_policy();
        assert_eq!(policy("keyboard: de\n"), ShutdownPolicy::Conditional);
        assert_eq!(policy("ha: shutdown_policy=x\n"), ShutdownPolicy::Conditional);
        assert_eq!(
            policy("ha: shutdown_policy=migrate\n ha: shutdown_policy=freeze,\r\n"),
            ShutdownPolicy::Freeze
        );
    }

    #[test]
    fn the_lowest_bandwidth_limit_applies_and_migration_overrides_default() {
        assert_eq!(migration_bwlimit(["default=10,migration=20"]), Some(20 * 1024));
        assert_eq!(migration_bwlimit(["default=10", "clone=1,migration=2.5"]), Some(2560));
        assert_eq!(migration_bwlimit(["default=10,migration=0"]), None);
        assert_eq!(migration_bwlimit(["", "clone=5", "migration=x", "migration=-1", "migration=NaN"]), None);
        assert_eq!(DatacenterConfig::parse("bwlimit: default=1,\n").migration_bwlimit(), Some(1024));
    }
}
