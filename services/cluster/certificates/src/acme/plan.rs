//! The inputs of an order, validated without contacting the server.

use clusterd_base::{NodeAccess, error::Result, floating_address, read_cache};
use quorate_formats::{
    acme::{Domain, OrderConfig, Plugin, STANDALONE},
    node_options::{self, NodeOptions},
};
use quorate_pki::custom::Slot;

use super::{
    account::{self, AccountFile},
    plugins::Plugins,
    record::Record,
    unusable,
};

/// An account and domains that this node can order with.
pub(super) struct Plan {
    pub(super) account: AccountFile,
    pub(super) domains: Vec<(Domain, Plugin)>,
}

impl Plan {
    pub(super) async fn new(node: &NodeAccess, config: &OrderConfig) -> Result<Self> {
        let account = AccountFile::usable(node, &config.account).await?;
        let (plugins, mut domains) = (Plugins::read(node).await?, Vec::new());
        for domain in &config.domains {
            let plugin = plugins.usable(node, &domain.plugin)?;
            if domain.alias.is_some() && plugin.api.is_none() {
                return Err(unusable(format!(
                    "domain '{}' has an alias, which needs a DNS plugin",
                    domain.name
                )));
            }
            domains.push((domain.clone(), plugin));
        }
        Ok(Self { account, domains })
    }
}

/// The current settings of a slot. The floating address has its account and plugin in `record`.
pub(super) async fn config(node: &NodeAccess, slot: Slot, record: &Record) -> Result<OrderConfig> {
    if slot == Slot::Node {
        let path = node_options::path(node.name.as_str());
        let text = read_cache::get(&node.store, &path).await?.map(|file| file.text()).unwrap_or_default();
        return OrderConfig::of_node(&NodeOptions::parse(&text).entries())
            .map_err(|why| unusable(why).context(path));
    }
    let names = floating_address(node).await?.into_iter().flat_map(|address| address.dns_names);
    let plugin = if record.plugin.is_empty() { STANDALONE } else { &record.plugin };
    Ok(OrderConfig {
        account: account::or_default(&record.account).to_owned(),
        domains: names.map(|name| Domain { name, plugin: plugin.to_owned(), alias: None }).collect(),
    })
}
