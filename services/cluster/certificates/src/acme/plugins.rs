//! Reads and edits `priv/acme/plugins.cfg`.

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
    files::digest,
};
use quorate_client::{Contention, File};
use quorate_formats::{
    acme::{ID_FORM, PLUGINS_CFG, PUBLIC_KEYS, Plugin, STANDALONE, is_id},
    settings::excerpt,
    syntax::section::{self, Section, SectionConfig},
};
use quorate_proto::cluster::v1 as api;
use quorate_types::Reason;
use tonic::Code;

use super::{account, hook, store, unusable};

/// The file's sections, including the built-in plugin.
pub(super) struct Plugins {
    sections: SectionConfig,
    version: u64,
}

impl Plugins {
    pub(super) async fn read(node: &NodeAccess) -> Result<Self> {
        Self::parse(node.store.get(PLUGINS_CFG).await?)
    }

    fn parse(file: Option<File>) -> Result<Self> {
        let (text, version) = file.map(|file| (file.text(), file.version)).unwrap_or_default();
        // The line may be secret, so it is not quoted.
        let mut sections = section::parse(&text).map_err(|error| {
            unusable(format!(
                "{PLUGINS_CFG}, line {}: expected 'TYPE: ID' or an indented setting",
                error.line
            ))
        })?;
        sections.find_or_insert(|it| it.name == STANDALONE, Section::new(STANDALONE, STANDALONE));
        Ok(Self { sections, version })
    }

    /// The digest of the file's version. A hash of its content would let a reader test guesses of a plugin's data.
    fn digest(&self) -> String {
        digest(&self.version.to_string())
    }

    fn position(&self, id: &str) -> Result<usize> {
        self.sections.iter().rposition(|it| it.name == id).ok_or_else(|| {
            let message =
                format!("ACME plugin '{}' does not exist; see 'pvenode acme plugin list'", excerpt(id));
            Error::new(Code::NotFound, Reason::NotFound, message)
        })
    }

    /// A plugin that this node can use.
    pub(super) fn usable(&self, node: &NodeAccess, id: &str) -> Result<Plugin> {
        check(node, &self.sections[self.position(id)?]).map_err(|cause| {
            unusable(format!("ACME plugin '{id}' cannot be used on node '{}': {cause}", node.name))
        })
    }

    /// The plugin with this ID, or all if it is empty.
    pub(super) fn list(&self, node: &NodeAccess, id: &str) -> Result<api::ListAcmePluginsResponse> {
        let mut plugins: Vec<_> = match id {
            "" => self.sections.iter().map(|section| message(node, section)).collect(),
            id => vec![message(node, &self.sections[self.position(id)?])],
        };
        plugins.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(api::ListAcmePluginsResponse {
            plugins,
            digest: self.digest(),
            hooks: hook::installed(&node.root),
        })
    }

    pub(super) fn set(&mut self, request: &api::SetAcmePluginRequest) -> Result<Section> {
        let api::SetAcmePluginRequest { id, r#type, settings, digest } = request;
        if !is_id(id) {
            return Err(Error::invalid_field("id", format!("expected {ID_FORM}")));
        }
        if !digest.is_empty() && *digest != self.digest() {
            return Err(Error::digest_mismatch(PLUGINS_CFG));
        }
        if !r#type.is_empty() {
            if self.position(id).is_ok() {
                let message = format!("ACME plugin '{id}' already exists; change it, or choose another ID");
                return Err(Error::new(Code::AlreadyExists, Reason::AlreadyExists, message));
            }
            self.sections.push(Section::new(r#type, id));
        }
        let position = self.position(id)?;
        let section = &mut self.sections[position];

        // Otherwise a user who cannot read the data could send it to another provider.
        let changes_api = settings.get("api").is_some_and(|api| section.get("api") != Some(api.as_str()));
        if changes_api && section.get("data").is_some() && !settings.contains_key("data") {
            return Err(Error::invalid_parameter("data: set or delete it when changing api"));
        }
        for (key, value) in std::collections::BTreeMap::from_iter(settings) {
            if key != "data" && !PUBLIC_KEYS.contains(&key.as_str()) && section.get(key).is_none() {
                return Err(Error::invalid_parameter(format!("unknown setting '{}'", excerpt(key))));
            }
            section.set(key, value);
        }
        Plugin::parse(section).map_err(Error::invalid_parameter)?;
        Ok(section.clone())
    }

    pub(super) fn delete(&mut self, id: &str) -> Result<()> {
        if id == STANDALONE {
            return Err(Error::invalid_field("id", "the built-in plugin cannot be removed; disable it"));
        }
        self.position(id)?;
        self.sections.remove_matching(|it| it.name == id);
        Ok(())
    }
}

/// Changes the file by compare-and-swap.
pub(super) async fn edit<T>(node: &NodeAccess, change: impl Fn(&mut Plugins) -> Result<T>) -> Result<T> {
    let store = store(node);
    let mut contention = Contention::default();
    loop {
        let mut plugins = Plugins::parse(store.read(PLUGINS_CFG).await?)?;
        let result = change(&mut plugins)?;
        node.store.ensure_dir(account::DIRECTORY).await?;
        match store.put(PLUGINS_CFG, plugins.sections.to_string(), plugins.version).await {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            written => return written.map(|()| result),
        }
    }
}

fn check(node: &NodeAccess, section: &Section) -> Result<Plugin, String> {
    let plugin = Plugin::parse(section)?;
    if plugin.is_disabled {
        return Err("it is disabled".to_owned());
    }
    if !plugin.nodes.is_empty() && !plugin.nodes.contains(&node.name.to_string()) {
        return Err(format!("it is restricted to {}", plugin.nodes.join(", ")));
    }
    if let Some(api) = &plugin.api {
        hook::find(&node.root, api)?;
    }
    Ok(plugin)
}

/// A plugin without its data.
pub(super) fn message(node: &NodeAccess, section: &Section) -> api::AcmePlugin {
    let setting = |key: &str| Some((key.to_owned(), section.get(key)?.to_owned()));
    api::AcmePlugin {
        id: section.name.clone(),
        r#type: section.kind.clone(),
        settings: PUBLIC_KEYS.into_iter().filter_map(setting).collect(),
        has_data: section.get("data").is_some(),
        problem: check(node, section).err().unwrap_or_default(),
    }
}
