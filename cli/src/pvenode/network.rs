//! `pvenode network`: the interfaces in `/etc/network/interfaces`.

mod edit;
mod show;
mod trial;

use quorate_daemon::client::DaemonChannel;
use quorate_proto::cluster::v1::{
    GetHostNetworkRequest, GetHostNetworkResponse, NetworkEdit, RevertNetworkRequest,
    network_edit::Action as EditAction, network_service_client::NetworkServiceClient,
};

use self::edit::{Scope, Settings};
use super::config::changes;
use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List the interfaces, with the pending changes.
    List,
    /// Show all settings of an interface.
    Show {
        /// Name of the interface
        name: String,
    },
    /// Add a bridge, bond or VLAN, as a pending change.
    Create {
        /// Name of the interface, such as vmbr1, bond0 or eno1.20
        name: String,
        /// Type of the interface
        #[arg(long = "type", value_name = "TYPE", value_parser = ["bridge", "bond", "vlan"])]
        kind: String,
        #[command(flatten)]
        settings: Settings,
        #[command(flatten)]
        scope: Scope,
    },
    /// Change an interface, as a pending change.
    Set {
        /// Name of the interface
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Settings to remove, separated by commas
        #[arg(long, value_name = "KEYS", value_delimiter = ',')]
        delete: Vec<String>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Remove an interface, as a pending change.
    Delete {
        /// Name of the interface
        name: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// Move a NIC's addresses and MAC address to a new bridge for guests, and apply that.
    Convert {
        /// The NIC or bond [default: the interface of the default route]
        nic: Option<String>,
        /// Name of the bridge
        #[arg(long, default_value = "vmbr0", value_name = "NAME")]
        bridge: String,
        /// Let the bridge filter VLANs
        #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
        bridge_vlan_aware: Option<String>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Show the pending changes and their problems.
    Diff,
    /// Discard the pending changes.
    Revert,
    /// Apply the pending changes, as a trial.
    ///
    /// The node returns to its previous configuration unless it still reaches its peers, storages and gateway, and you
    /// confirm in time: at the prompt, or with 'pvenode network confirm'.
    Apply {
        #[command(flatten)]
        options: trial::Options,
        /// Fail if the configuration no longer has this digest, which 'diff -o json' shows
        #[arg(long)]
        digest: Option<String>,
    },
    /// Keep the configuration that is on trial.
    Confirm,
}

impl Action {
    pub(super) fn may_change(&self) -> bool {
        !matches!(self, Self::List | Self::Show { .. } | Self::Diff)
    }

    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let (action, name, r#type, settings, scope) = match self {
            Self::List => return show::list(&get(client).await?, out),
            Self::Show { name } => return show::interface(&get(client).await?, &name, out),
            Self::Diff => {
                let network = get(client).await?;
                return show::pending(&network.diff, &network.digest, &network.problems, out);
            }
            Self::Revert => {
                service(client).revert_network(client.request(RevertNetworkRequest {})).await?;
                return out.done();
            }
            Self::Apply { options, digest } => {
                return options.apply(client, Vec::new(), digest.unwrap_or_default(), out).await;
            }
            Self::Confirm => {
                trial::confirm(client, &get(client).await?.trial.unwrap_or_default()).await?;
                return out.done();
            }
            Self::Create { name, kind, settings, scope } => {
                (EditAction::Create, name, kind, settings.with(Vec::new())?, scope)
            }
            Self::Set { name, settings, delete, scope } => {
                (EditAction::Update, name, String::new(), settings.with(delete)?, scope)
            }
            Self::Delete { name, scope } => (EditAction::Delete, name, String::new(), [].into(), scope),
            Self::Convert { nic, bridge, bridge_vlan_aware, scope } => {
                let settings =
                    changes([("bridge_ports", nic), ("bridge_vlan_aware", bridge_vlan_aware)], Vec::new())?;
                (EditAction::Convert, bridge, String::new(), settings, scope)
            }
        };
        scope.run(client, NetworkEdit { action: action.into(), name, r#type, settings }, out).await
    }
}

fn service(client: &Client) -> NetworkServiceClient<DaemonChannel> {
    NetworkServiceClient::new(client.channel())
}

async fn get(client: &Client) -> Result<GetHostNetworkResponse, Error> {
    Ok(service(client).get_host_network(client.request(GetHostNetworkRequest {})).await?.into_inner())
}
