//! `pvecm cfg get`: print a file.

use quorate_config_backup::paths::GENERATED;
use quorate_proto::config::v1::{GetGeneratedRequest, GetRequest};
use serde::Serialize;

use super::entry::Entry;
use crate::{client::Client, error::Error, output::Output};

/// Largest generated file that configd sends.
const GENERATED_MAX: usize = 64 << 20;

/// Print a file of the config store.
///
/// Reads from this node's replica, which works without quorum but may lag slightly behind. JSON output has the
/// attributes and the content: "content" for UTF-8 text, "content_bytes" otherwise. A generated file, such as .members,
/// always shows this node's view, and has only "path" and "content".
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg get datacenter.cfg
  pvecm cfg get datacenter.cfg --linearizable")]
pub(crate) struct Args {
    /// Path of the file
    #[arg(value_name = "PATH")]
    path: String,
    /// Read the cluster's latest state instead of the local replica; requires quorum
    #[arg(long)]
    linearizable: bool,
}

/// The document of `pvecm cfg get -o json`.
#[derive(Debug, Serialize)]
struct File {
    #[serde(flatten)]
    entry: Entry,
    /// If it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    /// If it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_bytes: Option<Vec<u8>>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    if GENERATED.contains(&args.path.as_str()) {
        return generated(&args.path, client, out).await;
    }
    let request = client.request(GetRequest { path: args.path, linearizable: args.linearizable });
    let answer = client.config().get(request).await?.into_inner();
    if !out.is_json() {
        return out.file(&answer.content);
    }
    let (content, content_bytes) = match String::from_utf8(answer.content.into()) {
        Ok(text) => (Some(text), None),
        Err(error) => (None, Some(error.into_bytes())),
    };
    let file = File { entry: Entry::of(answer.entry)?, content, content_bytes };
    out.answer(&file, String::new)
}

async fn generated(name: &str, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(GetGeneratedRequest { name: name.to_owned() });
    let mut status = client.status().max_decoding_message_size(GENERATED_MAX);
    let answer = status.get_generated(request).await?.into_inner();
    let content = String::from_utf8_lossy(&answer.content).into_owned();
    let document = serde_json::json!({ "path": name, "content": content });
    out.answer(&document, || content)
}
