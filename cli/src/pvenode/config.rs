//! `pvenode config`: the options in `nodes/NODE/config`.

use std::collections::{BTreeMap, HashMap};

use quorate_formats::{node_options::ONBOOT_DELAY, settings::NODE};
use quorate_proto::cluster::v1::{
    GetNodeOptionsRequest, SetNodeOptionsRequest, node_options_service_client::NodeOptionsServiceClient,
};
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, warn_all},
};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show the node's options.
    Get {
        /// Show only this option
        #[arg(long, value_name = "KEY")]
        property: Option<String>,
    },
    /// Change the node's options.
    #[command(arg_required_else_help = true)]
    Set(Box<Set>),
}

#[derive(Debug, clap::Args)]
pub(super) struct Set {
    /// Description of the node
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Time to wait before the onboot guests start, from 0 to 300
    #[arg(long, value_name = "SECONDS")]
    startall_onboot_delay: Option<String>,
    /// ACME account, and domains to validate over HTTP: account=NAME,domains=DOMAIN;...
    #[arg(long, value_name = "OPTIONS")]
    acme: Option<String>,
    /// A domain of the ACME certificate: DOMAIN, optionally with plugin=ID and alias=DOMAIN. Likewise up to --acmedomain5
    #[arg(long, value_name = "OPTIONS")]
    acmedomain0: Option<String>,
    /// A further domain
    #[arg(long, hide = true)]
    acmedomain1: Option<String>,
    /// A further domain
    #[arg(long, hide = true)]
    acmedomain2: Option<String>,
    /// A further domain
    #[arg(long, hide = true)]
    acmedomain3: Option<String>,
    /// A further domain
    #[arg(long, hide = true)]
    acmedomain4: Option<String>,
    /// A further domain
    #[arg(long, hide = true)]
    acmedomain5: Option<String>,
    /// Options to remove, separated by commas
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    delete: Vec<String>,
    /// Fail if the file no longer has this digest, which 'get -o json' shows
    #[arg(long)]
    digest: Option<String>,
}

impl Set {
    fn request(self) -> Result<SetNodeOptionsRequest, Error> {
        let given = [
            ("description", self.description),
            (ONBOOT_DELAY, self.startall_onboot_delay),
            ("acme", self.acme),
            ("acmedomain0", self.acmedomain0),
            ("acmedomain1", self.acmedomain1),
            ("acmedomain2", self.acmedomain2),
            ("acmedomain3", self.acmedomain3),
            ("acmedomain4", self.acmedomain4),
            ("acmedomain5", self.acmedomain5),
        ];
        let options = changes(given, self.delete)?;
        Ok(SetNodeOptionsRequest { options, digest: self.digest.unwrap_or_default() })
    }
}

/// The given values by key, and an empty value for each key to delete.
pub(super) fn changes(
    given: impl IntoIterator<Item = (&'static str, Option<String>)>,
    delete: Vec<String>,
) -> Result<HashMap<String, String>, Error> {
    let mut options: HashMap<_, _> =
        given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    for key in delete {
        if options.insert(key.clone(), String::new()).is_some_and(|value| !value.is_empty()) {
            return Err(Error::invalid(format!("cannot set and delete '{key}' at the same time")));
        }
    }
    Ok(options)
}

impl Action {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut service = NodeOptionsServiceClient::new(client.channel());
        let property = match self {
            Self::Get { property } => property,
            Self::Set(set) => {
                service.set_node_options(client.request(set.request()?)).await?;
                return out.done();
            }
        };
        if let Some(key) = property.as_ref().filter(|key| !NODE.knows(key)) {
            return Err(Error::invalid(format!("--property: unknown option '{}'", printable(key))));
        }
        let response = service.get_node_options(client.request(GetNodeOptionsRequest {})).await?.into_inner();
        warn_all(&response.warnings);
        let mut options: BTreeMap<_, _> = response.options.into_iter().collect();
        options.retain(|key, _| property.as_ref().is_none_or(|only| only == key));
        let mut document = json!(options);
        document["digest"] = response.digest.into();
        let line = |(key, value): (&String, &String)| format!("{}: {}\n", printable(key), printable(value));
        out.answer(&document, || options.iter().map(line).collect())
    }
}
