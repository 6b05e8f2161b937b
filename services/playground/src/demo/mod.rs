//! A cluster's life in eight steps, each checked: what `make demo` shows.
//!
//! 1. A cluster is created on hp1; hp2 and hp3 join with tokens.
//! 2. `pvecm status` and `pvecm nodes` count right.
//! 3. A file written through hp2 is read on hp1 and hp3.
//! 4. hp3 dies; the other two stay quorate and writable. The time from the kill to the new quorate membership is
//!    taken from quorumd's watch stream.
//! 5. hp2 dies, too; hp1 refuses to write, says why, and goes on reading.
//! 6. Both come back; all replicas are equal, and nothing that was ever acknowledged is missing.
//! 7. A guest that runs on hp1 moves to hp2 over the second network, and goes on counting.
//! 8. The guest is added to HA, which replicates its local disk, and hp2 dies. The guest boots from the replica, and is protected
//!    again when hp2 returns.
//!
//! Steps 7 and 8 need QEMU. No step needs root.
//!
//! From step 3 on, a writer writes small files through hp1 and keeps the list of those that were acknowledged.

mod failover;
mod guest;
mod keep;
mod shell;
mod steps;
mod writer;

use std::{fs, panic::AssertUnwindSafe, time::Instant};

use futures_util::FutureExt as _;

use crate::{Error, Interrupts, Playground, Setup, counter, votes};

/// Why the demo ended early.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// The nodes could not be run.
    #[error(transparent)]
    Playground(#[from] Error),
    /// A step did not hold.
    #[error("step {step} failed: {what}")]
    Broken {
        /// Which step, from 1.
        step: u8,
        /// What was expected, and what was seen.
        what: String,
    },
}

/// Runs the demo in a directory of its own; leaves the nodes running if asked to, and only if all steps hold.
///
/// # Errors
/// [`DemoError`] for the first step that does not hold; the nodes' logs are then kept, and named.
/// [`Error::Interrupted`] at a signal; then nothing is kept.
pub async fn run(keep: bool) -> Result<(), DemoError> {
    let started = Instant::now();
    let mut interrupts = Interrupts::receive()?;
    let dir = tempfile::Builder::new().prefix("quorate-demo-").tempdir();
    let dir = dir.map_err(Error::file("create", std::env::temp_dir()))?;
    let setup = Setup::default();
    println!("Three nodes on this host, in {}", dir.path().display());
    let playground = match Playground::up_unless(dir.path(), &setup, interrupts.next()).await {
        Ok(playground) => playground,
        Err(error) => {
            if matches!(error, Error::Left { .. }) {
                let _ = dir.keep();
            }
            return Err(error.into());
        }
    };
    // From here on, the directory goes with the nodes.
    let dir = dir.keep();
    let has_qemu = counter::has_qemu();
    let steps = async {
        steps::all(&playground, has_qemu).await?;
        if keep { keep::prepare(&playground, has_qemu).await.map(Some) } else { Ok(None) }
    };
    // A panic, such as that of `println!` when nobody reads it any more, must not leave the nodes either.
    let steps = AssertUnwindSafe(steps).catch_unwind();
    let result = tokio::select! {
        biased;
        interrupt = interrupts.next() => Ok(Err(Error::Interrupted(interrupt).into())),
        result = steps => result,
    };
    let instructions = match result {
        Ok(Ok(Some(instructions))) => instructions,
        Ok(Ok(None)) => {
            take_down(&playground).await?;
            "To keep the cluster and open its web UI: playground demo --keep, or make demo KEEP=1".to_owned()
        }
        Ok(Err(error @ DemoError::Playground(Error::Interrupted(_)))) => {
            take_down(&playground).await?;
            return Err(error);
        }
        Ok(Err(error)) => {
            println!("\nThe nodes' logs are kept: {}/hp*/var/log/quorate/", dir.display());
            playground.kill().await?;
            return Err(error);
        }
        Err(panic) => {
            take_down(&playground).await?;
            std::panic::resume_unwind(panic);
        }
    };
    let elapsed = started.elapsed().as_secs_f32();
    if has_qemu {
        println!("\nAll steps passed in {elapsed:.1} s.");
    } else {
        println!(
            "\nSteps 1 to 6 passed in {elapsed:.1} s. Steps 7 (live migration) and 8 (HA failover) were skipped: \
             QEMU is not installed (Debian: apt install qemu-system-x86 qemu-utils)."
        );
    }
    println!("{instructions}");
    Ok(())
}

/// Leaves nothing. If a node cannot be taken down, its directory stays, so that it can be tried again.
async fn take_down(playground: &Playground) -> Result<(), Error> {
    playground.down().await?;
    // A step may have left a file of its own there.
    let _ = fs::remove_dir_all(playground.dir());
    Ok(())
}
