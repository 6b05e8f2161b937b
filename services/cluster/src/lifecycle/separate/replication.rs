//! Replication jobs block a separation: the cluster would take their replicas for copies of guests that it has lost, and a
//! synchronous one for current, while the guests write on here.

use quorate_client::ConfigStore;
use quorate_types::Reason;

use crate::{checks::Checks, error::Result, nodes::replication::jobs_from};

/// Checks that no guest of `node` has a job. `force` overrides that only where the job cannot be deleted, and returns a warning.
///
/// # Errors
/// A config store error.
pub(super) async fn check(
    store: &ConfigStore,
    node: &str,
    (force, is_writable): (bool, bool),
    checks: &mut Checks,
) -> Result<Option<String>> {
    let jobs: Vec<String> = jobs_from(store, node).await?.iter().map(ToString::to_string).collect();
    let (Some(first), all) = (jobs.first(), jobs.join(", ")) else { return Ok(None) };
    if force && !is_writable {
        return Ok(Some(format!(
            "the cluster keeps the replication jobs {all}, whose replicas lack all further writes: do not promote them, and run \
             'pvesr delete {first} --force' there for each"
        )));
    }
    let remedy = if is_writable {
        format!("delete them ('pvesr delete {first}') and wait until they are gone, or migrate the guests")
    } else {
        "restore quorum and delete them, or use --force".to_owned()
    };
    let why = format!(
        "guests of this node have replication jobs, whose replicas the cluster would still rely on: {all}; {remedy}"
    );
    checks.fail(Reason::ReplicationUnsupported, jobs.len(), why);
    Ok(None)
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;
    use quorate_daemon::Root;
    use quorate_formats::paths::REPLICATION_CFG;

    use super::*;

    #[tokio::test]
    async fn a_job_of_either_mode_keeps_its_guests_node_unless_it_cannot_be_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(directory.path()), FakeStore::default());
        let _server = fake.serve(&root).drop_guard();
        let store = ConfigStore::local(&root);
        fake.put(REPLICATION_CFG, "local: 100-0\n\ttarget hp3\n\tmode sync\n\nlocal: 101-0\n\ttarget hp3\n");
        fake.put("nodes/hp1/qemu-server/100.conf", "");
        fake.put("nodes/hp2/lxc/101.conf", "");
        for (node, force, is_writable, passes, warns) in [
            ("hp1", false, true, false, false),
            ("hp2", false, true, false, false),
            ("hp1", true, true, false, false),
            ("hp1", false, false, false, false),
            ("hp1", true, false, true, true),
            ("hp3", false, true, true, false),
        ] {
            let mut checks = Checks::default();
            let warning = check(&store, node, (force, is_writable), &mut checks).await.unwrap();
            assert_eq!(
                (checks.passed(), warning.is_some()),
                (passes, warns),
                "{node}, {force}, {is_writable}"
            );
        }
    }
}
