//! `pveum role`.

use clap::{Args, Subcommand};
use quorate_proto::access::v1 as api;
use serde_json::json;

use super::{items, permissions};
use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the roles and their privileges
    List,
    /// Add a custom role
    Add(Add),
    /// Change the privileges of a custom role
    Modify(Modify),
    /// Delete a custom role and its ACL entries
    Delete(Id),
}

#[derive(Debug, Args)]
pub(super) struct Id {
    /// Name of the role
    roleid: String,
}

#[derive(Debug, Args)]
pub(super) struct Add {
    /// Name of the role
    roleid: String,
    /// Privileges, separated by commas or blanks
    #[arg(long)]
    privs: Vec<String>,
}

#[derive(Debug, Args)]
pub(super) struct Modify {
    /// Name of the role
    roleid: String,
    /// Privileges, separated by commas or blanks
    #[arg(long, required = true)]
    privs: Vec<String>,
    /// Add the privileges to the current ones
    #[arg(long)]
    append: bool,
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = permissions(client);
    match command {
        Command::List => {
            let response = service.list_roles(client.request(api::ListRolesRequest::default())).await;
            let roles = response?.into_inner().roles.into_iter();
            let rows = roles.map(|role| json!({ "roleid": role.id, "special": u8::from(role.built_in), "privs": role.privileges.join(",") }));
            out.list("roleid privs special", rows)
        }
        Command::Add(Add { roleid: id, privs }) => {
            let request = api::CreateRoleRequest { id, privileges: items(&privs) };
            service.create_role(client.request(request)).await?;
            Ok(())
        }
        Command::Modify(Modify { roleid: id, privs, append }) => {
            let request = api::UpdateRoleRequest { id, privileges: items(&privs), append };
            service.update_role(client.request(request)).await?;
            Ok(())
        }
        Command::Delete(Id { roleid: id }) => {
            service.delete_role(client.request(api::DeleteRoleRequest { id })).await?;
            Ok(())
        }
    }
}
