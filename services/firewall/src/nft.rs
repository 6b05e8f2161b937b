//! The kernel's rules, by way of `nft`.

use firewall_core::ruleset::{Kernel, Nft, TABLE, Tracking, removal};
use quorate_program::{Error, Program};

/// The most output of nft, in MiB. It lists every element of large sets.
const OUTPUT_MIB: u64 = 256;

/// Characters that are quoted of each line of an error.
const QUOTE_MAX: usize = 200;

/// Why the kernel has not the rules that it should have.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NftError {
    /// The program cannot be run.
    #[error(transparent)]
    Run(Error),
    /// It has exceeded a limit.
    #[error("{0}; the previous rules stay active")]
    Unfinished(Error),
    /// The rules were refused, all together.
    #[error("nft rejected the rules; the previous rules stay active: {0}")]
    Rejected(String),
}

/// Runs nft with a text on its standard input, and returns its standard output.
async fn run(arguments: &[&str], input: &str) -> Result<String, NftError> {
    let nft = Program::new("nft", "nftables").args(arguments).input(input).output_mib(OUTPUT_MIB);
    let output = nft.output().await.map_err(|error| match error {
        Error::Missing(..) | Error::Io(..) => NftError::Run(error),
        _ => NftError::Unfinished(error),
    })?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    // The error, and the rule that it is about, which may hold a long list.
    let first: Vec<String> =
        output.stderr.lines().take(2).map(|line| line.trim().chars().take(QUOTE_MAX).collect()).collect();
    Err(NftError::Rejected(first.join(" ")))
}

/// Replaces our tables in one transaction.
pub(crate) async fn apply(text: &str) -> Result<(), NftError> {
    run(&["-f", "-"], text).await.map(drop)
}

/// nft's error if it would reject this transaction. Changes nothing.
pub(crate) async fn rejection(text: String) -> Option<String> {
    match run(&["--check", "-f", "-"], &text).await {
        Err(NftError::Rejected(error)) => Some(error),
        _ => None,
    }
}

/// Takes our tables away, if one is there.
pub(crate) async fn remove() -> Result<(), NftError> {
    for family in ["inet", "bridge"] {
        match run(&["list", "table", family, TABLE], "").await {
            Ok(_) => return apply(&removal()).await,
            Err(NftError::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether there are rules of ours, whichever.
pub(crate) async fn is_there() -> bool {
    run(&["list", "table", "inet", TABLE], "").await.is_ok()
}

/// Whether these very rules are in force. Others may have flushed them.
pub(crate) async fn has(rules: &Nft) -> bool {
    for family in rules.families {
        // Flushing a table leaves its chains, but empties them.
        if !run(&["list", "chain", family, TABLE, &rules.mark], "")
            .await
            .is_ok_and(|chain| chain.contains("return"))
        {
            return false;
        }
    }
    true
}

/// What this kernel can do on bridges. The rules are only checked, not used.
pub(crate) async fn kernel() -> Kernel {
    let can = async |rule: &str| {
        let text = format!(
            "table bridge {TABLE}-check {{\nchain c {{\ntype filter hook prerouting priority 0\n{rule}\n}}\n}}\n"
        );
        run(&["--check", "-f", "-"], &text).await.is_ok()
    };
    let tracking =
        if can("ct state established ct label set 127").await { Tracking::Kernel } else { Tracking::Sets };
    Kernel { tracking, bridge_reject: can("reject").await }
}
