//! ACME settings: the domains in `nodes/NODE/config`, and the plugins in `priv/acme/plugins.cfg`. Source: pvenode(1).

use std::{collections::BTreeMap, time::Duration};

use data_encoding::BASE64;
use quorate_types::NodeName;

use crate::{
    floating_address::dns_name,
    settings::{NODE, excerpt},
    syntax::{property, section::Section, text},
};

/// The plugins' file in the config store.
pub const PLUGINS_CFG: &str = "priv/acme/plugins.cfg";
/// The account that applies if none is named.
pub const DEFAULT_ACCOUNT: &str = "default";
/// The type of the HTTP-01 plugins, and the ID of the one that always exists.
pub const STANDALONE: &str = "standalone";
/// Names and URLs of well-known directories. The first is the default.
pub const DIRECTORIES: [(&str, &str); 2] = [
    ("Let's Encrypt V2", "https://acme-v02.api.letsencrypt.org/directory"),
    ("Let's Encrypt V2 Staging", "https://acme-staging-v02.api.letsencrypt.org/directory"),
];
/// The settings of a plugin that are not secret.
pub const PUBLIC_KEYS: [&str; 4] = ["api", "validation-delay", "nodes", "disable"];
/// The description of [`is_id`].
pub const ID_FORM: &str = "1 to 64 letters, digits, '-' and '_'";
/// The largest `data` of a plugin, in bytes after decoding.
pub const DATA_MAX: usize = 64 << 10;
/// The longest `validation-delay`, in seconds.
const DELAY_MAX: u64 = 172_800;
/// Most domains of a node.
const DOMAINS_MAX: usize = 100;

/// Whether this can name an account, a plugin or a hook. Such a name is a safe file name.
#[must_use]
pub fn is_id(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed)
}

pub(crate) fn is_domain(text: &str) -> bool {
    dns_name(text).is_ok()
}

pub(crate) fn is_domain_list(list: &str) -> bool {
    text::list(list).all(is_domain)
}

pub(crate) fn is_alias(text: &str) -> bool {
    is_domain(&text.replace('_', "a"))
}

/// A name for a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain {
    /// The DNS name, in lower case.
    pub name: String,
    /// The plugin that validates it.
    pub plugin: String,
    /// The domain to which a CNAME record delegates its DNS challenge.
    pub alias: Option<String>,
}

/// The account and the domains of one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderConfig {
    /// Name of the account.
    pub account: String,
    /// Empty if ACME is not in use.
    pub domains: Vec<Domain>,
}

impl OrderConfig {
    /// Reads `acme` and `acmedomainN` from a node's options.
    ///
    /// # Errors
    /// The first invalid key, and the cause.
    pub fn of_node(options: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut config = Self { account: DEFAULT_ACCOUNT.to_owned(), domains: Vec::new() };
        for (key, value) in options.iter().filter(|(key, _)| key.starts_with("acme") && NODE.knows(key)) {
            if let Some(finding) = NODE.check(key, value).first() {
                return Err(finding.to_string());
            }
            config.add(key, value).map_err(|cause| format!("{key}: {cause}"))?;
        }
        Ok(config)
    }

    fn add(&mut self, key: &str, value: &str) -> Result<(), String> {
        let options =
            property::Properties::parse(value, Some("domain")).map_err(|error| error.to_string())?;
        let names = if key == "acme" {
            options.get("account").unwrap_or(DEFAULT_ACCOUNT).clone_into(&mut self.account);
            options.get("domains").unwrap_or_default()
        } else {
            options
                .get("domain")
                .ok_or("the domain is missing; expected DOMAIN[,plugin=ID][,alias=DOMAIN]")?
        };
        for name in text::list(names) {
            let name = dns_name(name).map_err(|error| error.to_string())?;
            if self.domains.iter().any(|other| other.name == name) {
                return Err(format!("domain '{name}' is listed twice; remove one entry"));
            }
            if self.domains.len() == DOMAINS_MAX {
                return Err(format!("too many domains; the limit is {DOMAINS_MAX}"));
            }
            let plugin = options.get("plugin").unwrap_or(STANDALONE).to_owned();
            let alias = options.get("alias").map(|alias| alias.trim_end_matches('.').to_owned());
            self.domains.push(Domain { name, plugin, alias });
        }
        Ok(())
    }
}

/// A valid section of [`PLUGINS_CFG`]. It has no `Debug`, because its data is secret.
#[derive(Default)]
pub struct Plugin {
    /// The name of the DNS hook; `None` for HTTP-01.
    pub api: Option<String>,
    /// The hook's input.
    pub data: Vec<u8>,
    /// The time between the hook and the validation.
    pub delay: Duration,
    /// The nodes that may use it; empty for all.
    pub nodes: Vec<String>,
    /// No node may use it.
    pub is_disabled: bool,
}

impl Plugin {
    /// Validates a section.
    ///
    /// # Errors
    /// The cause, which quotes no setting.
    pub fn parse(section: &Section) -> Result<Self, String> {
        let (is_dns, keys) = match section.kind.as_str() {
            "dns" => (true, &["api", "data", "validation-delay", "nodes", "disable"][..]),
            STANDALONE => (false, &["nodes", "disable"][..]),
            other => return Err(format!("unknown type '{}'; expected dns or {STANDALONE}", excerpt(other))),
        };
        // The unknown key may be a continuation line of `data`.
        if section.entries().any(|(key, _)| !keys.contains(&key)) {
            return Err(format!("unknown setting; type {} has only {}", section.kind, keys.join(", ")));
        }
        let value = |key, default| section.get(key).unwrap_or(default);
        if is_dns && !is_id(value("api", "")) {
            return Err(format!("api: expected the name of a hook: {ID_FORM}"));
        }
        let nodes: Vec<String> = text::list(value("nodes", "")).map(str::to_owned).collect();
        if nodes.iter().any(|node| node.parse::<NodeName>().is_err()) {
            return Err("nodes: expected node names, separated by commas".to_owned());
        }
        let data = BASE64.decode(value("data", "").replace(' ', "").as_bytes()).ok();
        let delay = value("validation-delay", if is_dns { "30" } else { "0" }).parse().ok();
        Ok(Self {
            api: section.get("api").map(str::to_owned),
            data: data
                .filter(|data| data.len() <= DATA_MAX)
                .ok_or_else(|| format!("data: expected up to {DATA_MAX} bytes, in base64"))?,
            delay: delay
                .filter(|seconds| *seconds <= DELAY_MAX)
                .map(Duration::from_secs)
                .ok_or_else(|| format!("validation-delay: expected 0 to {DELAY_MAX} seconds"))?,
            nodes,
            is_disabled: property::boolean(value("disable", "0")).ok_or("disable: expected 0 or 1")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::{node_options::NodeOptions, syntax::section};

    fn config(text: &str) -> Result<OrderConfig, String> {
        OrderConfig::of_node(&NodeOptions::parse(text).entries())
    }

    fn plugin(text: &str) -> Result<Plugin, String> {
        Plugin::parse(&section::parse(text).unwrap()[0])
    }

    #[test]
    fn both_keys_name_domains() {
        let text = "\u{feff}acme: account=a, domains=A.test;b.test.\r\nacmedomain5: c.test,plugin=p,alias=_d.test \r\n";
        let OrderConfig { account, domains } = config(text).unwrap();
        let domains: Vec<_> =
            domains.iter().map(|it| (&*it.name, &*it.plugin, it.alias.as_deref())).collect();
        assert_eq!(account, "a");
        assert_eq!(
            domains,
            [("a.test", STANDALONE, None), ("b.test", STANDALONE, None), ("c.test", "p", Some("_d.test"))]
        );
    }

    #[test]
    fn an_invalid_domain_setting_has_its_cause() {
        for (text, cause) in [
            ("acme: account=../a", "invalid value"),
            ("acmedomain0: *.a.test", "expected a DNS name"),
            ("acmedomain0: a.test,plugn=p", "unknown option"),
            ("acmedomain0: plugin=p", "the domain is missing"),
            ("acme: domains=a.test\nacmedomain1: A.test", "listed twice"),
        ] {
            assert!(config(text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn an_invalid_plugin_is_rejected_without_quoting_its_settings() {
        for line in ["api ../secret", "data secret!", "secret", "validation-delay 172801", "disable secret"] {
            assert!(plugin(&format!("dns: p\n\t{line}\n\tapi cf\n")).is_err_and(|it| !it.contains("secret")));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_data_survives(data in prop::collection::vec(any::<u8>(), 1..80)) {
            let text = format!("\u{feff}dns: p\r\n  api cf \r\n\tdata {}\r\n", BASE64.encode(&data));
            prop_assert_eq!(plugin(&text).map(|it| (it.data, it.delay.as_secs())), Ok((data, 30)));
        }

        #[test]
        fn accepted_names_are_safe_arguments(value in "[aB.é -]{1,3}(,(plugin|alias)=[a_./$-]{0,3})?") {
            for domain in config(&format!("acmedomain0: {value}")).into_iter().flat_map(|it| it.domains) {
                let words = [domain.name, domain.plugin, domain.alias.unwrap_or_default()].concat();
                prop_assert!(is_id(&words.replace('.', "")) && !words.starts_with('-'));
            }
        }
    }
}
