//! `pveum user tfa`.

use std::io;

use clap::Subcommand;
use quorate_formats::credentials::totp;
use quorate_proto::access::v1 as api;
use serde_json::json;

use super::{seconds, user::Id, users};
use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List second factors
    List {
        /// User name [default: all users]
        userid: Option<String>,
    },
    /// Add a TOTP secret: print its URI for an authenticator app, and read a code to confirm it
    Add {
        #[command(flatten)]
        user: Id,
        /// Use this otpauth://totp/ URI instead of a new secret
        #[arg(long)]
        uri: Option<String>,
        /// Free text
        #[arg(long)]
        description: Option<String>,
    },
    /// Replace the recovery keys with ten new ones, which are shown only once
    Recovery(Id),
    /// Delete one or all second factors of a user
    Delete {
        #[command(flatten)]
        user: Id,
        /// ID of the factor [default: all]
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        id: Option<String>,
    },
    /// Lift the lockout after too many wrong codes
    Unlock(Id),
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        Command::List { userid } => list(userid, client, out).await,
        Command::Add { user, uri, description } => {
            let uri = match uri {
                Some(uri) => uri,
                None => {
                    let uri = totp::uri(&user.userid, &rand::random::<[u8; 20]>());
                    out.line(&json!({ "uri": uri }), || {
                        format!("{uri}\nAdd this URI to an authenticator app, and enter its code:")
                    })?;
                    uri
                }
            };
            let mut code = String::new();
            io::stdin().read_line(&mut code).map_err(Error::unreadable("standard input"))?;
            let (code, description) = (code.trim().to_owned(), description.unwrap_or_default());
            let request =
                api::AddTotpRequest { user: user.userid, uri, code, description, ..Default::default() };
            let id =
                users(client).add_totp(client.with_new_deadline().request(request)).await?.into_inner().id;
            out.line(&json!({ "id": id }), || format!("added {id}"))
        }
        Command::Recovery(id) => {
            let request = api::CreateRecoveryKeysRequest { user: id.userid, ..Default::default() };
            let keys = users(client).create_recovery_keys(client.request(request)).await?.into_inner().keys;
            out.answer(&keys, || keys.join("\n") + "\n")
        }
        Command::Delete { user, id } => {
            let request = api::DeleteFactorRequest {
                user: user.userid,
                id: id.unwrap_or_default(),
                ..Default::default()
            };
            users(client).delete_factor(client.request(request)).await?;
            Ok(())
        }
        Command::Unlock(Id { userid: user }) => {
            users(client).unlock_factors(client.request(api::UnlockFactorsRequest { user })).await?;
            Ok(())
        }
    }
}

async fn list(userid: Option<String>, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = api::ListUsersRequest { id: userid.unwrap_or_default(), ..Default::default() };
    let mut rows = Vec::new();
    for api::User { id: user, .. } in
        users(client).list_users(client.request(request)).await?.into_inner().users
    {
        let request = client.with_new_deadline().request(api::ListFactorsRequest { user: user.clone() });
        let found = users(client).list_factors(request).await?.into_inner();
        rows.extend(found.factors.iter().map(|factor| {
            let is_locked = found.locked_until.is_some() || found.totp_locked && factor.r#type == "totp";
            json!({
                "userid": user, "id": factor.id, "type": factor.r#type, "description": factor.description,
                "created": seconds(factor.created), "enable": u8::from(factor.enabled), "locked": u8::from(is_locked),
                "keys-left": (factor.r#type == "recovery").then_some(factor.keys_left),
            })
        }));
    }
    out.list("userid id type enable locked keys-left description", rows)
}
