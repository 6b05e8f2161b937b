//! `pveum acl`, and the effective permissions of a user or token.

use std::collections::BTreeMap;

use clap::{Args, Subcommand, builder::BoolishValueParser};
use quorate_proto::access::v1 as api;
use serde_json::json;

use super::{items, permissions};
use crate::{
    client::Client,
    error::Error,
    output::{Output, bordered, printable},
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the ACL entries
    List,
    /// Grant roles on a path
    Modify(Entries),
    /// Withdraw roles on a path
    Delete(Entries),
}

#[derive(Debug, Args)]
pub(super) struct Entries {
    /// Such as /, /vms/100, /pool/dev or /storage/local
    path: String,
    /// Roles, separated by commas
    #[arg(long, required = true)]
    roles: Vec<String>,
    /// Users, separated by commas
    #[arg(long)]
    users: Vec<String>,
    /// Groups, separated by commas
    #[arg(long)]
    groups: Vec<String>,
    /// API tokens (USER@REALM!NAME), separated by commas
    #[arg(long)]
    tokens: Vec<String>,
    /// Whether the roles also apply below the path [default: 1]
    #[arg(long, value_name = "0|1", value_parser = BoolishValueParser::new(), require_equals = true, num_args = 0..=1, default_missing_value = "1")]
    propagate: Option<bool>,
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (entries, delete) = match command {
        Command::Modify(entries) => (entries, false),
        Command::Delete(entries) => (entries, true),
        Command::List => {
            let rows = permissions(client).list_acl(client.request(api::ListAclRequest::default())).await?.into_inner().entries.into_iter().map(|entry| {
                json!({ "path": entry.path, "type": entry.r#type, "ugid": entry.subject, "roleid": entry.role, "propagate": u8::from(entry.propagate) })
            });
            return out.list("path roleid type ugid propagate", rows);
        }
    };
    let [roles, users, groups, tokens] =
        [entries.roles, entries.users, entries.groups, entries.tokens].map(|values| items(&values));
    let request = api::UpdateAclRequest {
        path: entries.path,
        roles,
        users,
        groups,
        tokens,
        propagate: entries.propagate,
        delete,
    };
    permissions(client).update_acl(client.request(request)).await?;
    Ok(())
}

/// Prints each path with its privileges.
pub(super) async fn effective(
    subject: String,
    path: Option<String>,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request =
        api::GetPermissionsRequest { subject, path: path.unwrap_or_default(), ..Default::default() };
    let paths = permissions(client).get_permissions(client.request(request)).await?.into_inner().paths;
    let mut all = BTreeMap::<String, BTreeMap<String, u8>>::new();
    for one in paths {
        all.insert(
            one.path,
            one.privileges.into_iter().map(|(name, propagates)| (name, propagates.into())).collect(),
        );
    }
    let mut rows = Vec::new();
    for (path, privileges) in &all {
        for (name, flag) in privileges {
            rows.push(vec![printable(path).into_owned(), name.clone(), flag.to_string()]);
        }
    }
    out.answer(&all, || bordered(&["path", "privilege", "propagate"], rows))
}
