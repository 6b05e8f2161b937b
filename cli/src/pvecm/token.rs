//! `pvecm token`: issue, list and revoke join tokens.

use std::time::Duration;

use clap::Subcommand;
use quorate_proto::gateway::v1::{CreateTokenRequest, ListTokensRequest, RevokeTokenRequest, Token};
use quorate_types::NodeName;
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, note, tabulate},
    time::{local, parse_duration, rfc3339, timestamp},
};

/// Create, list and revoke join tokens.
///
/// A token is valid for one join until it expires. It contains the member addresses and the fingerprint of the cluster's
/// certificate. The cluster stores only its hash.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm token create
  pvecm token create --lifetime 10m --node hp4
  TOKEN=$(pvecm token create)             standard output contains only the token
  pvecm token list
  pvecm token revoke ID")]
pub(crate) enum Action {
    /// Create a token and print it; it cannot be shown again
    #[command(after_long_help = "\
Examples:
  pvecm token create
  pvecm token create --lifetime 10m --node hp4
  TOKEN=$(pvecm token create)             standard output contains only the token")]
    Create {
        /// Validity period, at most 24h
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        lifetime: Duration,
        /// Restrict the token to the node with this name [default: any node]
        #[arg(long, value_name = "NAME")]
        node: Option<NodeName>,
    },
    /// List the tokens that are unused and not expired
    #[command(
        visible_alias = "ls",
        after_long_help = "\
Examples:
  pvecm token list
  pvecm token list -o json"
    )]
    List,
    /// Revoke a token
    #[command(after_long_help = "\
Examples:
  pvecm token revoke 2bed202c9b2faca0")]
    Revoke {
        /// Token ID, as shown by 'pvecm token list'
        #[arg(value_name = "ID")]
        id: String,
    },
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        matches!(self, Self::Create { .. } | Self::Revoke { .. })
    }
}

/// A new token, as `-o json` prints it. Times are RFC 3339 in UTC.
#[derive(Debug, Serialize)]
struct Issued {
    token: String,
    token_id: String,
    expires: Option<String>,
}

/// A token in the list, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Listed {
    token_id: String,
    expires: Option<String>,
    /// Empty: any node.
    node: String,
    issued_by: String,
}

impl From<Token> for Listed {
    fn from(token: Token) -> Self {
        let expires = rfc3339(token.expires.as_ref());
        Self { token_id: token.token_id, expires, node: token.node_name, issued_by: token.issued_by }
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match action {
        Action::Create { lifetime, node } => create(lifetime, node, client, out).await,
        Action::List => list(client, out).await,
        Action::Revoke { id } => revoke(id, client, out).await,
    }
}

async fn create(
    lifetime: Duration,
    node: Option<NodeName>,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let too_long = || Error::invalid("lifetime: too long");
    let request = CreateTokenRequest {
        lifetime: Some(prost_types::Duration::try_from(lifetime).map_err(|_| too_long())?),
        node_name: node.map(|name| name.to_string()).unwrap_or_default(),
    };
    let answer = client.cluster().create_token(client.request(request)).await?.into_inner();
    let expires = timestamp(answer.expires.as_ref());
    if !out.is_json()
        && let Some(expires) = expires
    {
        note(format!("single-use token, valid until {}; token ID {}", local(expires), answer.token_id));
    }
    let issued = Issued {
        token: answer.token,
        token_id: answer.token_id,
        expires: expires.map(|time| time.to_string()),
    };
    out.answer_despite_quiet(&issued, || format!("{}\n", issued.token))
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListTokensRequest {});
    let tokens = client.cluster().list_tokens(request).await?.into_inner().tokens;
    let mut rows = Vec::new();
    for token in &tokens {
        let expires = timestamp(token.expires.as_ref()).map_or_else(|| "-".to_owned(), local);
        let node = if token.node_name.is_empty() { "any" } else { &token.node_name };
        rows.push(vec![token.token_id.clone(), expires, node.to_owned(), token.issued_by.clone()]);
    }
    let tokens: Vec<Listed> = tokens.into_iter().map(Listed::from).collect();
    out.answer(&tokens, || tabulate(&["ID", "EXPIRES", "NODE", "ISSUED BY"], rows))
}

async fn revoke(id: String, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(RevokeTokenRequest { token_id: id.clone() });
    client.cluster().revoke_token(request).await?;
    out.answer(&serde_json::json!({ "token_id": id, "revoked": true }), String::new)
}
