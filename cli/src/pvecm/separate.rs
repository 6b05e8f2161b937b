//! `pvecm separate`: this node leaves its cluster and goes on alone. Source: pvecm(1),
//! "Separate a Node Without Reinstalling".

use std::{path::PathBuf, time::Duration};

use quorate_proto::gateway::v1::{SeparateNodeRequest, SeparateNodeResponse};
use serde::Serialize;

use super::cfg;
use crate::{
    ask::ask,
    client::Client,
    error::Error,
    output::{Output, dry_run_text, remark, warn_all},
};

/// Time for all steps when nothing else is asked for.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Separate this node from its cluster without reinstalling it.
///
/// The node becomes standalone: its guests keep running, and it keeps their configurations and all settings. The ring
/// configuration and key, the certificates, the secrets of API tokens and the other nodes' directories are removed, after the config
/// store has been backed up without its private files. The node can then create or join another cluster. If the command is interrupted, run it again to resume.
///
/// This is not the recommended procedure: if in doubt, remove the node and reinstall it. Two clusters must never share a storage,
/// so give this node its own storage first. The command fails while guests of this node have disks on shared storage.
///
/// On a terminal, you must confirm by typing the node's name; scripts need --yes.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm separate --dry-run                print the steps without changing anything
  pvecm separate
  pvecm separate --yes --backup /root/lab-config.tar

Then, on a remaining cluster member: pvecm delnode NODE")]
pub(crate) struct Args {
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    /// Proceed even if guests of this node have disks on storage that the cluster still uses, the cluster's HA guests need its vote, or replication jobs cannot be deleted for lack of quorum
    #[arg(long)]
    force: bool,
    /// Path of the config store backup [default: var/lib/quorate/before-separation-TIME.tar]
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
}

/// The answer of `pvecm separate -o json`.
#[derive(Debug, Serialize)]
struct Separated {
    node: String,
    /// The cluster that it was in.
    cluster: String,
    /// Nothing was changed.
    dry_run: bool,
    /// What was done, or would be.
    steps: Vec<String>,
    warnings: Vec<String>,
    /// What is left to do.
    hints: Vec<String>,
    /// The copy of the tree as it was; `null` if none was made.
    backup: Option<PathBuf>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let plan = call(client, args.force, true).await?;
    warn_all(&plan.warnings);
    if !args.dry_run && !args.yes {
        plan.steps.iter().for_each(|step| remark("would", step));
        let typed = ask(&format!(
            "This cannot be undone. To separate this node, type its name, {}: ",
            plan.node_name
        ))?;
        if typed.trim() != plan.node_name {
            return Err(Error::NotConfirmed);
        }
    }
    let backup = if args.dry_run || plan.resumed {
        None
    } else {
        let file = args.backup.unwrap_or_else(|| cfg::backup::before(client, "separation"));
        cfg::backup::write_public(client, &file).await?;
        Some(file)
    };
    let done = if args.dry_run { plan } else { call(client, args.force, false).await? };
    let separated = Separated {
        node: done.node_name,
        cluster: done.cluster_name,
        dry_run: args.dry_run,
        steps: done.steps,
        warnings: done.warnings,
        hints: done.hints,
        backup,
    };
    out.answer(&separated, || text(&separated))?;
    if !args.dry_run {
        separated.hints.iter().for_each(|hint| remark("next", hint));
    }
    Ok(())
}

async fn call(client: &Client, force: bool, validate_only: bool) -> Result<SeparateNodeResponse, Error> {
    let request = client.slow_request(SeparateNodeRequest { force, validate_only }, TIMEOUT);
    Ok(client.cluster().separate_node(request).await?.into_inner())
}

fn text(separated: &Separated) -> String {
    let Separated { node, cluster, steps, backup, .. } = separated;
    if separated.dry_run {
        return dry_run_text(&format!("node '{node}' can be separated"), steps);
    }
    let copy = backup.as_ref().map_or_else(String::new, |file| {
        format!("config store backup: {} (without private files)\n", file.display())
    });
    format!("node '{node}' has left cluster '{cluster}' and is now standalone\n{copy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_done_is_told_with_the_copy_and_a_dry_run_with_its_steps() {
        let separated = |dry_run| Separated {
            node: "hp3".into(),
            cluster: "lab".into(),
            dry_run,
            steps: vec!["it goes".into()],
            warnings: Vec::new(),
            hints: Vec::new(),
            backup: (!dry_run).then(|| "/root/tree.tar".into()),
        };
        assert!(text(&separated(true)).ends_with("Steps:\n  - it goes\n"));
        let done = text(&separated(false));
        assert!(done.starts_with("node 'hp3' has left cluster 'lab' and is now standalone\n"), "{done}");
        assert!(done.contains("/root/tree.tar"), "{done}");
    }
}
