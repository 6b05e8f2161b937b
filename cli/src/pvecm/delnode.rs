//! `pvecm delnode`: remove a node that is off for good. Source: pvecm(1).

use quorate_proto::gateway::v1::RemoveNodeRequest;
use serde::Serialize;

use crate::{
    args::BooleanArg as _,
    client::Client,
    error::Error,
    output::{Output, dry_run_text, remark, warn},
};

/// Permanently remove a powered-off node from the cluster.
///
/// Requires quorum, and must be run on another node. First migrate the node's guests, save any data that you need, and power it
/// off. Its certificate is revoked and the ring key is rotated, so it cannot rejoin if it boots with its old configuration. Its
/// directory is archived in /etc/pve/priv/removed.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm delnode hp4
  pvecm delnode hp4 --dry-run             print the steps without changing anything
  pvecm delnode hp4 --verbose             print the steps taken and the remaining cleanup")]
pub(crate) struct Args {
    /// Name of the node, or one of its addresses
    #[arg(value_name = "NODE")]
    node: String,
    /// Remove the node even if it is online
    #[arg(long, visible_alias = "even-if-online", boolean_off_by_default())]
    force: bool,
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print the steps taken and the remaining cleanup
    #[arg(long)]
    verbose: bool,
}

/// The answer of `pvecm delnode -o json`.
#[derive(Debug, Serialize)]
struct Removed {
    node: String,
    /// `totem.config_version` now.
    config_version: u64,
    /// Nothing was changed.
    dry_run: bool,
    /// What was done, or would be.
    steps: Vec<String>,
    hints: Vec<String>,
    /// Where the node's directory is kept in the tree.
    archive: String,
    /// Whether the ring has a new key.
    key_changed: bool,
    /// Guests whose configuration went with the directory.
    guests: Vec<String>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (node, dry_run) = (args.node, args.dry_run);
    let request = RemoveNodeRequest { node: node.clone(), force: args.force, validate_only: dry_run };
    let answer = client.cluster().remove_node(client.request(request)).await?.into_inner();
    let removed = Removed {
        node,
        config_version: answer.config_version,
        dry_run,
        steps: answer.steps,
        hints: answer.hints,
        archive: answer.archive,
        key_changed: answer.key_changed,
        guests: answer.guests,
    };
    if args.verbose {
        let done = if dry_run { "would" } else { "done" };
        removed.steps.iter().for_each(|step| remark(done, step));
        removed.hints.iter().for_each(|hint| remark("hint", hint));
    } else if !removed.guests.is_empty() {
        // Nobody should find out later that guests are gone from the lists.
        warn(guests(&removed));
    }
    // The original prints nothing on success, and scripts rely on it.
    out.answer(&removed, || text(&removed))
}

fn guests(removed: &Removed) -> String {
    format!(
        "{} guest(s) were configured on '{}': {}; their files are archived in {}/node (restore them with 'pvecm cfg mv')",
        removed.guests.len(),
        removed.node,
        removed.guests.join(", "),
        removed.archive
    )
}

/// Nothing, except where nothing was done.
fn text(removed: &Removed) -> String {
    if !removed.dry_run {
        return String::new();
    }
    dry_run_text(&format!("node '{}' can be removed", removed.node), &removed.steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_is_silent_and_a_dry_run_lists_what_would_be_done() {
        let removed = |dry_run| Removed {
            node: "hp4".into(),
            config_version: 7,
            dry_run,
            steps: vec!["it goes".into()],
            hints: Vec::new(),
            archive: "priv/removed/hp4-7".into(),
            key_changed: true,
            guests: vec!["100 (hp4)".into()],
        };
        assert_eq!(text(&removed(false)), "");
        assert!(text(&removed(true)).ends_with("Steps:\n  - it goes\n"));
        assert!(
            guests(&removed(false))
                .contains("100 (hp4); their files are archived in priv/removed/hp4-7/node")
        );
    }
}
