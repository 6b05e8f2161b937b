//! A disk's SMART data. Source: smartctl(8) of smartmontools 7.3.

use std::path::{Path, PathBuf};

use quorate_daemon::Root;
use quorate_program::Program;
use quorate_proto::system::v1::{Smart, SmartAttribute, SmartHealth};
use serde_json::Value;

use super::{is_named, items, text};
use crate::owns_host;

/// ATA attributes whose normalized value is the remaining endurance.
const LIFE_LEFT: [&str; 4] =
    ["Percent_Lifetime_Remain", "SSD_Life_Left", "Media_Wearout_Indicator", "Wear_Leveling_Count"];
const NVME_LOG: &str = "nvme_smart_health_information_log";

/// A node that shares its host sends no command to the disks, unless its own root has smartctl.
pub(super) fn program(root: &Root) -> Option<PathBuf> {
    if owns_host(root) {
        return Some("smartctl".into());
    }
    Some(root.as_path().join("usr/sbin/smartctl")).filter(|path| path.exists())
}

/// `path` must be one that lsblk has listed.
pub(crate) async fn query(root: &Root, path: &str) -> Smart {
    run(root, path, &[]).await
}

/// Omits the drive database, which takes nine tenths of smartctl's CPU time. Some disks are misjudged without it.
pub(super) async fn poll(root: &Root, path: &str) -> SmartHealth {
    run(root, path, &["--drivedb=/dev/null"]).await.health()
}

async fn run(root: &Root, path: &str, options: &[&str]) -> Smart {
    let unknown = |health: SmartHealth, detail: &str| Smart {
        health: health.into(),
        detail: detail.into(),
        ..Smart::default()
    };
    if is_named(path, &["vd", "xvd", "mmcblk", "pmem"]) {
        return unknown(SmartHealth::Unsupported, "this type of device has no SMART");
    }
    if !Path::new(path).exists() {
        return unknown(SmartHealth::Unsupported, "the device file does not exist, as in a container");
    }
    let Some(program) = program(root) else {
        return unknown(
            SmartHealth::Unspecified,
            "the node runs below --root, which has no usr/sbin/smartctl",
        );
    };
    let smartctl = Program::new(program, "smartmontools").args(options).args([
        "--json",
        "--nocheck=standby",
        "--info",
        "--health",
        "--attributes",
        path,
    ]);
    // The exit status is also nonzero for a failing disk.
    let cause = match smartctl.output().await {
        Ok(output) => match serde_json::from_str::<Value>(&output.stdout) {
            Ok(json) => return parse(&json),
            Err(error) if output.status.success() => format!("smartctl printed invalid JSON: {error}"),
            Err(_) => output.message(),
        },
        Err(error) => error.to_string(),
    };
    unknown(SmartHealth::Unspecified, &cause)
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

fn parse(json: &Value) -> Smart {
    let mut attributes: Vec<_> =
        items(&json["ata_smart_attributes"]["table"]).iter().map(attribute).collect();
    let nvme = json[NVME_LOG].as_object().into_iter().flatten();
    let scsi = json
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| name.starts_with("scsi_") && value.is_number());
    attributes.extend(nvme.chain(scsi).map(|(name, value)| SmartAttribute {
        name: name.clone(),
        raw: value.to_string(),
        ..SmartAttribute::default()
    }));
    let used = number(&json[NVME_LOG]["percentage_used"])
        .or(number(&json["scsi_percentage_used_endurance_indicator"]));
    let left =
        LIFE_LEFT.iter().find_map(|name| attributes.iter().find(|one| one.name == *name && one.value <= 100));
    let life_left_percent = used.map(|used| 100_u32.saturating_sub(used)).or(left.map(|one| one.value));
    let (health, detail) = assess(json, &attributes);
    let temperature_celsius =
        json["temperature"]["current"].as_i64().and_then(|degrees| degrees.try_into().ok());
    Smart { health: health.into(), detail, temperature_celsius, life_left_percent, attributes }
}

fn attribute(row: &Value) -> SmartAttribute {
    let get = |key: &str| number(&row[key]).unwrap_or(0);
    SmartAttribute {
        id: get("id"),
        name: text(&row["name"]),
        raw: text(&row["raw"]["string"]),
        value: get("value"),
        worst: get("worst"),
        threshold: get("thresh"),
        flags: text(&row["flags"]["string"]),
        when_failed: text(&row["when_failed"]),
    }
}

fn assess(json: &Value, attributes: &[SmartAttribute]) -> (SmartHealth, String) {
    let messages: Vec<_> =
        items(&json["smartctl"]["messages"]).iter().map(|one| text(&one["string"])).collect();
    let messages = messages.join("; ");
    // The flag P marks an attribute that predicts failure; the others only measure age.
    let failing = attributes.iter().find(|one| one.when_failed == "now" && one.flags.starts_with('P'));
    if let Some(attribute) = failing {
        return (SmartHealth::Failed, format!("the attribute {} has reached its threshold", attribute.name));
    }
    let (health, detail) = match json["smart_status"]["passed"].as_bool() {
        Some(false) => (SmartHealth::Failed, "its SMART self-assessment has failed"),
        _ if json["smart_support"]["available"] == false => {
            (SmartHealth::Unsupported, "the device has no SMART")
        }
        _ if json["smart_support"]["enabled"] == false => {
            (SmartHealth::Unspecified, "SMART is disabled; enable it with 'smartctl --smart=on'")
        }
        Some(true) => (SmartHealth::Passed, ""),
        None if messages.contains("mode, exit(") => {
            (SmartHealth::Standby, "the disk is in standby, and was not woken")
        }
        None if ["USB bridge", "Unable to detect device type", "-d megaraid", "-d cciss"]
            .iter()
            .any(|sign| messages.contains(sign)) =>
        {
            (SmartHealth::Unsupported, messages.as_str())
        }
        None if messages.is_empty() => (SmartHealth::Unspecified, "smartctl reported no health status"),
        None => (SmartHealth::Unspecified, messages.as_str()),
    };
    (health, detail.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn message(text: &str) -> Value {
        json!({"smartctl": {"messages": [{"string": text}]}})
    }

    #[test]
    fn each_state_of_a_disk_is_recognized() {
        let ata = |flags: &str, when: &str| {
            let row = json!({"when_failed": when, "flags": {"string": flags}});
            json!({"smart_status": {"passed": true}, "ata_smart_attributes": {"table": [row]}})
        };
        for (json, health) in [
            (ata("PO--CK ", "now"), SmartHealth::Failed),
            (ata("PO--CK ", "past"), SmartHealth::Passed),
            (ata("-O---K ", "now"), SmartHealth::Passed),
            (json!({"smart_status": {"passed": false}}), SmartHealth::Failed),
            (
                json!({"smart_status": {"passed": true}, "smart_support": {"available": false}}),
                SmartHealth::Unsupported,
            ),
            (json!({"smart_support": {"available": true, "enabled": false}}), SmartHealth::Unspecified),
            (message("Device is in STANDBY mode, exit(2)"), SmartHealth::Standby),
            (message("/dev/sdb: Unknown USB bridge [0x1234:0x5678]"), SmartHealth::Unsupported),
            (message("Smartctl open device: /dev/sda failed: No such device"), SmartHealth::Unspecified),
        ] {
            assert_eq!(parse(&json).health(), health, "{json}");
        }
    }

    proptest! {
        #[test]
        fn no_disk_passes_without_a_status(text in ".{0,30}", used in 0..300_u32) {
            let mut json = message(&text);
            json[NVME_LOG] = json!({"percentage_used": used});
            let smart = parse(&json);
            prop_assert!(smart.health() != SmartHealth::Passed && !smart.detail.is_empty());
            prop_assert_eq!(smart.life_left_percent, Some(100 - used.min(100)));
        }
    }
}
