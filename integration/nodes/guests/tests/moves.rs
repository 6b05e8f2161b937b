//! A few migrations while real processes and networks break: each guest is whole in one place, and nothing is left.
//!
//! Needs root, iproute2 and QEMU; says so and passes where they are missing. Hundreds of them: the program `moves`.

use std::time::Duration;

use guest_tests::moves::{lab, plan, run::Run};

/// No more are begun after so long: the test fails with its verdict before nextest ends it, at 600 s.
const LASTS: Duration = Duration::from_secs(540);

#[tokio::test(flavor = "multi_thread")]
async fn guests_that_migrate_under_faults_are_whole_in_one_place() -> anyhow::Result<()> {
    if let Some(why) = lab::missing() {
        test_support::skip::not_tested(why);
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let record = dir.path().join("record.jsonl");

    let verdict = Run { moves: plan::chosen(), lasts: LASTS, record }.run(|what| println!("{what}")).await?;

    println!("{verdict}");
    assert!(verdict.problems.is_empty(), "{}", verdict.problems.join("\n"));
    assert_eq!(verdict.count, plan::chosen().len(), "not all were begun within {LASTS:?}");
    Ok(())
}
