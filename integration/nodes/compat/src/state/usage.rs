//! The usage history of a fixture. A node reports only recent records, so a recorded one is moved to the present.

use std::{fs, os::unix::fs::FileExt as _, time::UNIX_EPOCH};

use playground::Node;
use serde_json::Value;

use crate::nodes;

/// One point of the standalone node's history, as the release reported it.
pub const POINT: &str = "usage-point.json";

/// The node's points of the last hour.
pub async fn points(node: &Node) -> Vec<Value> {
    let line = format!("pvesh get /nodes/{}/rrddata --timeframe hour", node.name());
    serde_json::from_value(nodes::json(node, &line).await).expect("a list")
}

/// Copies the record of a point to ten minutes ago, in a stopped node's history of format 1, and updates the point's time.
pub fn move_to_present(node: &Node, point: &mut Value) {
    // A header of 16 bytes, then 1440 records: the minute, the number of samples, and two floats for each of 18 fields.
    const RECORD_BYTES: usize = 8 + 8 * 18;
    let offset = |minute: u64| 16 + minute % 1440 * RECORD_BYTES as u64;
    let path = nodes::path(node, "var/lib/quorate/guestd/history/node");
    let file = fs::File::options().read(true).write(true).open(path).expect("a history");
    let mut record = [0; RECORD_BYTES];
    file.read_exact_at(&mut record, offset(point["time"].as_u64().expect("a time") / 60)).expect("a record");

    let minute = UNIX_EPOCH.elapsed().expect("a clock").as_secs() / 60 - 10;
    record[..4].copy_from_slice(&minute.to_le_bytes()[..4]);
    file.write_all_at(&record, offset(minute)).expect("a writable history");
    point["time"] = (minute * 60).into();
}
