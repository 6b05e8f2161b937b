//! `pvenode acme plugin`.

use std::path::PathBuf;

use quorate_formats::acme::{DATA_MAX, PUBLIC_KEYS, STANDALONE};
use quorate_proto::cluster::v1::{self as api, acme_service_client::AcmeServiceClient};
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::Error,
    input,
    output::{Output, bordered, printable, warn},
};

#[derive(Debug, clap::Subcommand)]
pub(in crate::pvenode) enum Action {
    /// List the plugins.
    List {
        /// Only plugins of this type
        #[arg(long = "type", value_name = "TYPE", value_parser = ["dns", STANDALONE])]
        kind: Option<String>,
    },
    /// Show a plugin, without its data.
    Config {
        /// ID of the plugin
        id: String,
    },
    /// Add a plugin.
    Add {
        /// The challenge: DNS-01, or HTTP-01
        #[arg(value_name = "TYPE", value_parser = ["dns", STANDALONE])]
        kind: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a plugin.
    Set {
        #[command(flatten)]
        settings: Settings,
        /// Settings to remove, separated by commas
        #[arg(long, value_name = "KEYS", value_delimiter = ',')]
        delete: Vec<String>,
        /// Fail if the plugins no longer have this digest, which 'config -o json' shows
        #[arg(long)]
        digest: Option<String>,
    },
    /// Remove a plugin.
    Remove {
        /// ID of the plugin
        id: String,
    },
}

#[derive(Debug, clap::Args)]
pub(in crate::pvenode) struct Settings {
    /// ID of the plugin
    id: String,
    /// Name of a program in /etc/quorate/acme-hooks
    #[arg(long, value_name = "HOOK")]
    api: Option<String>,
    /// File with the hook's secret input, up to 64 KiB
    #[arg(long, value_name = "FILE")]
    data: Option<PathBuf>,
    /// Time between the hook and the validation; by default 30
    #[arg(long, value_name = "SECONDS")]
    validation_delay: Option<String>,
    /// The nodes that may use the plugin, separated by commas; by default all
    #[arg(long)]
    nodes: Option<String>,
    /// Disable the plugin
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    disable: Option<String>,
}

impl Settings {
    fn request(self, delete: Vec<String>) -> Result<api::SetAcmePluginRequest, Error> {
        let given = [
            ("api", self.api),
            ("data", self.data.map(read_data).transpose()?),
            ("validation-delay", self.validation_delay),
            ("nodes", self.nodes),
            ("disable", self.disable),
        ];
        let settings = crate::pvenode::config::changes(given, delete)?;
        Ok(api::SetAcmePluginRequest { id: self.id, settings, ..Default::default() })
    }
}

/// Reads one byte more than the limit, so that clusterd rejects a longer file.
fn read_data(path: PathBuf) -> Result<String, Error> {
    Ok(data_encoding::BASE64.encode(&input::read_file(&path, DATA_MAX as u64 + 1)?))
}

impl Action {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut service = AcmeServiceClient::new(client.channel());
        let request = match self {
            Self::List { kind } => return show(client, String::new(), kind, out).await,
            Self::Config { id } => return show(client, id, None, out).await,
            Self::Remove { id } => {
                let request = client.request(api::DeleteAcmePluginRequest { id });
                service.delete_acme_plugin(request).await?;
                return out.done();
            }
            Self::Add { kind, settings } => {
                api::SetAcmePluginRequest { r#type: kind, ..settings.request(Vec::new())? }
            }
            Self::Set { settings, delete, digest } => {
                api::SetAcmePluginRequest { digest: digest.unwrap_or_default(), ..settings.request(delete)? }
            }
        };
        let response = service.set_acme_plugin(client.request(request)).await?;
        response.into_inner().plugin.iter().for_each(warn_of_problem);
        out.done()
    }
}

fn warn_of_problem(plugin: &api::AcmePlugin) {
    if !plugin.problem.is_empty() {
        warn(format!("this node cannot use plugin '{}': {}", printable(&plugin.id), plugin.problem));
    }
}

/// Shows one plugin, or a list if `id` is empty.
async fn show(client: &Client, id: String, kind: Option<String>, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::ListAcmePluginsRequest { id: id.clone() });
    let response = AcmeServiceClient::new(client.channel()).list_acme_plugins(request).await;
    let api::ListAcmePluginsResponse { plugins, digest, .. } = response?.into_inner();
    let header = Vec::from_iter(["plugin", "type", "data"].into_iter().chain(PUBLIC_KEYS));
    let (mut rows, mut documents) = (Vec::new(), Vec::new());
    for plugin in plugins.iter().filter(|it| kind.as_ref().is_none_or(|only| *only == it.r#type)) {
        warn_of_problem(plugin);
        let api::AcmePlugin { id, r#type, settings, has_data, problem } = plugin;
        let cells = [id.as_str(), r#type, if *has_data { "(hidden)" } else { "-" }];
        let values = PUBLIC_KEYS.map(|key| settings.get(key).map_or("-", String::as_str));
        rows.push(cells.into_iter().chain(values).map(|cell| printable(cell).into_owned()).collect());
        let mut document = json!({ "plugin": id, "type": r#type, "has_data": has_data, "problem": problem, "digest": digest });
        settings.iter().for_each(|(key, value)| document[key] = json!(value));
        documents.push(document);
    }
    let documents = Value::from(documents);
    out.answer(if id.is_empty() { &documents } else { &documents[0] }, || bordered(&header, rows))
}
