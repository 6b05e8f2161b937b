//! `pveum user token`.

use clap::{Args, Subcommand, builder::BoolishValueParser};
use quorate_proto::access::v1 as api;
use serde_json::{Value, json};

use super::{acl, expiry, seconds, user, users};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note, table_of},
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the tokens of a user
    List(user::Id),
    /// Create a token and print its secret, which is shown only once
    Add(Settings),
    /// Change a token
    Modify(Settings),
    /// Revoke a token
    #[command(visible_alias = "remove")]
    Delete(TokenId),
    /// Show the effective privileges of a token
    Permissions {
        #[command(flatten)]
        id: TokenId,
        /// Show only this path
        #[arg(long)]
        path: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(super) struct TokenId {
    /// User name
    userid: String,
    /// Name of the token
    tokenid: String,
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    #[command(flatten)]
    id: TokenId,
    /// 1 (the default): the token needs ACL entries of its own; 0: it has its user's privileges
    #[arg(long, value_name = "0|1", value_parser = BoolishValueParser::new(), require_equals = true, num_args = 0..=1, default_missing_value = "1")]
    privsep: Option<bool>,
    /// Expiry in Unix seconds; 0 means never
    #[arg(long, value_name = "SECONDS")]
    expire: Option<u32>,
    /// Free text
    #[arg(long)]
    comment: Option<String>,
}

impl Settings {
    fn split(self) -> (String, String, Option<api::TokenSettings>) {
        let settings = api::TokenSettings {
            expires: expiry(self.expire),
            separate_privileges: self.privsep,
            comment: self.comment,
        };
        (self.id.userid, self.id.tokenid, Some(settings))
    }
}

pub(super) fn row(token: &api::Token) -> Value {
    let (privsep, expire) = (u8::from(token.separate_privileges), seconds(token.expires));
    json!({ "tokenid": token.name, "privsep": privsep, "expire": expire, "comment": token.comment })
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        Command::List(id) => {
            let request = api::ListTokensRequest { user: id.userid, ..Default::default() };
            let tokens = users(client).list_tokens(client.request(request)).await?.into_inner().tokens;
            out.list("tokenid comment expire privsep", tokens.iter().map(row))
        }
        Command::Add(settings) => {
            let (user, name, settings) = settings.split();
            let request = client.request(api::CreateTokenRequest { user, name, settings });
            let created = users(client).create_token(request).await?.into_inner();
            let token = created.token.unwrap_or_default();
            let document = json!({ "full-tokenid": token.id, "info": row(&token), "value": created.secret });
            out.answer_despite_quiet(&document, || table_of(&document))?;
            if token.separate_privileges && !out.is_json() {
                let grant = format!("pveum acl modify PATH --tokens '{}' --roles ROLE", token.id);
                note(format!("the token has no privileges until you run: {grant}"));
            }
            Ok(())
        }
        Command::Modify(settings) => {
            let (user, name, settings) = settings.split();
            let request = client.request(api::UpdateTokenRequest { user, name, settings });
            users(client).update_token(request).await?;
            Ok(())
        }
        Command::Delete(TokenId { userid: user, tokenid: name }) => {
            users(client).delete_token(client.request(api::DeleteTokenRequest { user, name })).await?;
            Ok(())
        }
        Command::Permissions { id, path } => {
            acl::effective(format!("{}!{}", id.userid, id.tokenid), path, client, out).await
        }
    }
}
