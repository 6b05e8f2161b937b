//! Entries of the HA files that Quorate does not apply.

use cluster_tests::{Lab, cli, wait};
use guest_tests::run;

#[tokio::test(flavor = "multi_thread")]
async fn invalid_resources_and_rules_are_reported_as_not_in_force() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "ha/resources.cfg", "ct: web\n\tstate started\n").await;
    cli::put(
        node,
        "ha/rules.cfg",
        "node-affinity: only-there\n\tresources vm:101\n\tnodes hp2\n\tstirct 1\n",
    )
    .await;
    let expected = [
        "ha/resources.cfg: not applied: ct:web.",
        "ha/rules.cfg: rule 'only-there' is disabled: unknown option 'stirct'",
    ];
    let names_both = |text: &str| expected.iter().all(|message| text.contains(message));

    wait::until("ha-manager status names both", async || {
        let said = run(node, "ha-manager", &["status"]).await;
        if names_both(&said.err) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    let doctor = cli::pvecm(node, &["doctor"]).await;
    assert!(
        doctor.code == Some(2) && doctor.out.contains("HA_CONFIG_NOT_IN_FORCE") && names_both(&doctor.out),
        "{doctor:?}"
    );
    let log = std::fs::read_to_string(node.log("had")).expect("had has a log");
    assert!(names_both(&log), "{log}");
}
