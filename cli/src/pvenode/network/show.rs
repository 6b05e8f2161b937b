//! Prints interfaces, pending changes and their problems.

use std::collections::BTreeMap;

use quorate_proto::cluster::v1::{GetHostNetworkResponse, HostInterface, NetworkProblem};
use serde_json::{Value, json};

use crate::{
    error::Error,
    output::{Output, note, printable, remark, tabulate},
};

pub(super) const PENDING: &str =
    "changes are pending: 'pvenode network apply' tries them, 'pvenode network revert' discards them";

fn document(it: &HostInterface) -> Value {
    json!({
        "name": it.name, "type": it.r#type, "settings": BTreeMap::from_iter(&it.settings),
        "other_options": it.other_options, "file": it.file, "line": it.line,
        "read_only_reason": it.read_only_reason, "pending": it.pending, "exists": it.exists,
        "active": it.active, "mac_address": it.mac_address, "active_addresses": it.active_addresses,
    })
}

fn state(it: &HostInterface) -> &'static str {
    match (it.exists, it.active) {
        (false, _) => "absent",
        (true, false) => "down",
        (true, true) => "up",
    }
}

fn row(it: &HostInterface) -> Vec<String> {
    let values = |keys: &[&str]| {
        let values = keys.iter().filter_map(|key| it.settings.get(*key)).flat_map(|value| value.split(' '));
        values.filter(|value| !["static", "manual", "loopback"].contains(value)).collect::<Vec<_>>().join(",")
    };
    let cells: [&str; 9] = [
        &it.name,
        &it.r#type,
        state(it),
        &values(&["bridge_ports", "slaves", "vlan-raw-device"]),
        &values(&["bridge_vids", "vlan-id"]),
        &values(&["method", "cidr", "method6", "cidr6"]),
        &values(&["gateway", "gateway6"]),
        &values(&["mtu"]),
        &it.pending,
    ];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { printable(cell).into_owned() }).into()
}

pub(super) fn list(network: &GetHostNetworkResponse, out: &mut Output<'_>) -> Result<(), Error> {
    let header = ["NAME", "TYPE", "STATE", "PORTS", "VLANS", "ADDRESS", "GATEWAY", "MTU", "PENDING"];
    let trial = network
        .trial
        .as_ref()
        .map(|it| json!({"procedure": it.procedure_id, "awaits_confirmation": it.awaits_confirmation}));
    let interfaces: Vec<_> = network.interfaces.iter().map(document).collect();
    let document =
        json!({"interfaces": interfaces, "read_only_reason": network.read_only_reason, "trial": trial});
    out.answer(&document, || tabulate(&header, network.interfaces.iter().map(row)))?;
    if !network.read_only_reason.is_empty() {
        note(format!("the configuration is read-only: {}", network.read_only_reason));
    } else if let Some(trial) = &network.trial {
        note(format!("a trial is running; see 'pvecm procedure watch {}'", trial.procedure_id));
    } else if !network.diff.is_empty() {
        note(PENDING);
    }
    Ok(())
}

pub(super) fn interface(
    network: &GetHostNetworkResponse,
    name: &str,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let found = network.interfaces.iter().find(|it| it.name == name);
    let it = found.ok_or_else(|| {
        Error::invalid(format!("there is no interface '{name}'; see 'pvenode network list'"))
    })?;
    let place = if it.file.is_empty() { String::new() } else { format!("{}:{}", it.file, it.line) };
    let mut lines = vec![("type", &*it.r#type)];
    lines.extend(BTreeMap::from_iter(it.settings.iter().map(|(key, value)| (&**key, &**value))));
    lines.extend(it.other_options.iter().map(|option| ("other option", &**option)));
    lines.extend([("defined at", &*place), ("read-only", &it.read_only_reason), ("pending", &it.pending)]);
    lines.extend([("state", state(it)), ("current MAC address", &it.mac_address)]);
    lines.extend(it.active_addresses.iter().map(|address| ("current address", &**address)));
    lines.retain(|(_, value)| !value.is_empty());
    out.answer(&document(it), || {
        lines.iter().map(|(key, value)| format!("{key}: {}\n", printable(value))).collect()
    })
}

pub(super) fn pending(
    diff: &str,
    digest: &str,
    problems: &[NetworkProblem],
    out: &mut Output<'_>,
) -> Result<(), Error> {
    out.answer(&json!({"diff": diff, "digest": digest, "problems": documents(problems)}), || {
        diff.to_owned()
    })?;
    report(problems);
    Ok(())
}

pub(super) fn documents(problems: &[NetworkProblem]) -> Value {
    let document = |it: &NetworkProblem| {
        json!({
            "file": it.file, "line": it.line, "interface": it.interface,
            "message": it.message, "warning": it.warning, "interrupted_guests": it.interrupted_guests,
        })
    };
    problems.iter().map(document).collect()
}

pub(super) fn report(problems: &[NetworkProblem]) {
    for it in problems {
        remark(
            if it.warning { "warning" } else { "problem" },
            &format!("{}:{}: {}", it.file, it.line, it.message),
        );
    }
}
