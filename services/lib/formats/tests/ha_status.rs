//! HA status files that name containers. Release 0.1.0 reads them too: it rejects `ct:` in the keys that it knows, and preserves
//! all other keys.

use quorate_formats::ha::{
    Sid,
    status::{AgentStatus, ManagerStatus, Outcome, parse, print},
};
use serde_json::{Value, json};

const MANAGER: &str = include_str!("data/manager-status-containers-v1.json");
const AGENT: &str = include_str!("data/lrm-status-containers-v1.json");

fn value(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

#[test]
fn the_manager_keeps_its_containers_under_a_key_of_their_own() {
    let mut status: ManagerStatus = parse(MANAGER).unwrap();
    assert_eq!(status.service_status.keys().map(Sid::to_string).collect::<Vec<_>>(), ["vm:100", "ct:101"]);
    assert_eq!(value(&print(&status)), value(MANAGER));

    status.service_status.retain(|sid, _| !sid.is_container());
    assert!(!print(&status).contains("container"), "without containers, the format is unchanged");
    assert_eq!(parse::<ManagerStatus>(&json!({ "container_status": [1] }).to_string()), None);
}

#[test]
fn an_agent_names_a_container_by_its_bare_vmid() {
    let read: AgentStatus = parse(AGENT).unwrap();
    let sid: Sid = "ct:101".parse().unwrap();
    let status = AgentStatus {
        guarded: ["vm:100".parse().unwrap(), sid].into(),
        results: [("2".to_owned(), Outcome { sid, exit_code: 0, message: String::new() })].into(),
        ..read.clone()
    };
    assert_eq!(status, read);
    assert_eq!(value(&print(&status)), value(AGENT));
    assert!(!print(&AgentStatus::default()).contains("container"));
}
