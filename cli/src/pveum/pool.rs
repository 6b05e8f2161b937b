//! `pveum pool`.

use clap::Subcommand;
use quorate_proto::access::v1 as api;
use quorate_types::Vmid;
use serde_json::json;

use super::{items, permissions};
use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the pools and their members
    List {
        /// Show only this pool
        #[arg(long)]
        poolid: Option<String>,
    },
    /// Add a pool
    Add {
        /// Name of the pool, such as dev or dev/web
        poolid: String,
        /// Free text
        #[arg(long)]
        comment: Option<String>,
    },
    /// Change the comment or the members of a pool
    Modify {
        /// Name of the pool
        poolid: String,
        /// Free text
        #[arg(long)]
        comment: Option<String>,
        /// Guests to add, separated by commas
        #[arg(long)]
        vms: Vec<String>,
        /// Storages to add, separated by commas
        #[arg(long)]
        storage: Vec<String>,
        /// Remove the guests and storages instead
        #[arg(long)]
        delete: bool,
        /// Take the guests out of their current pool
        #[arg(long)]
        allow_move: bool,
    },
    /// Delete an empty pool and its ACL entries
    Delete {
        /// Name of the pool
        poolid: String,
    },
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = permissions(client);
    match command {
        Command::List { poolid } => {
            let request = api::ListPoolsRequest { id: poolid.unwrap_or_default(), ..Default::default() };
            let pools = service.list_pools(client.request(request)).await?.into_inner().pools.into_iter();
            let rows = pools.map(|pool| json!({ "poolid": pool.id, "vms": pool.guests, "storage": pool.storages, "comment": pool.comment }));
            out.list("poolid comment vms storage", rows)
        }
        Command::Add { poolid: id, comment } => {
            let request = api::CreatePoolRequest { id, comment: comment.unwrap_or_default() };
            service.create_pool(client.request(request)).await?;
            Ok(())
        }
        Command::Modify { poolid: id, comment, vms, storage, delete, allow_move } => {
            let guests: Result<Vec<u32>, _> =
                items(&vms).iter().map(|vmid| vmid.parse::<Vmid>().map(Vmid::get)).collect();
            let guests = guests.map_err(|error| Error::invalid(format!("vms: {error}")))?;
            let request =
                api::UpdatePoolRequest { id, comment, guests, storages: items(&storage), delete, allow_move };
            service.update_pool(client.request(request)).await?;
            Ok(())
        }
        Command::Delete { poolid: id } => {
            service.delete_pool(client.request(api::DeletePoolRequest { id })).await?;
            Ok(())
        }
    }
}
