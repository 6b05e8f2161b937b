//! Step 7: a live migration.

use std::{future::ready, time::Duration};

use super::{DemoError, steps::Step};
use crate::{
    Node,
    counter::{MACHINE, counts_in, install, printed},
    process::wait_until,
};

pub(super) const VMID: &str = "100";
/// Numbers that are waited for on each node.
const NUMBERS: usize = 5;
/// How long the guest may take to boot: generous, as nothing helps its processor.
const BOOT: Duration = Duration::from_secs(30);

/// Moves a guest that counts over the second network.
pub(super) async fn moves(from: &Node, to: &Node) -> Result<(), DemoError> {
    let step = Step::begin(7, "live-migrate a running VM over the second network");
    step.command(from, "qm", &[&["create", VMID], &MACHINE[..]].concat()).await?;
    install(from, VMID).map_err(|error| step.broken(format!("cannot install the guest: {error}")))?;
    step.command(from, "qm", &["start", VMID]).await?;
    counts(&step, from, "").await?;

    let network = format!("{}/24", from.address_in(1));
    let arguments =
        ["migrate", VMID, to.name(), "--online", "--with-local-disks", "--migration_network", &network];
    step.command(from, "qm", &arguments).await?;
    let before = printed(from, VMID);
    let all = counts(&step, to, &before).await?;

    let (first, last) = (all.first().copied().unwrap_or_default(), all.last().copied().unwrap_or_default());
    let gap = all.windows(2).find(|pair| pair[1] != pair[0] + 1);
    step.holds(gap.is_none(), || format!("the guest's counter has a gap at {gap:?}"))?;
    println!(
        "\nthe guest counted from {first} to {} on {} and on to {last} on {}: no number was skipped or repeated",
        counts_in(&before).last().copied().unwrap_or_default(),
        from.name(),
        to.name()
    );
    Ok(())
}

/// Waits for more numbers on a node, and gives them with those of `before`: a line may be begun there and ended here.
pub(super) async fn counts(step: &Step, node: &Node, before: &str) -> Result<Vec<u32>, DemoError> {
    let all = || counts_in(&format!("{before}{}", printed(node, VMID)));
    let wanted = all().len() + NUMBERS;
    let what = format!("the guest's counter to advance on {}", node.name());
    wait_until(&what, BOOT, || ready(all().len() >= wanted)).await.map_err(|error| step.broken(error))?;
    Ok(all())
}
