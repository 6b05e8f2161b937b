//! A migration by QEMU alone.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::bail;
use serde_json::{Value, json};

use super::Measure;
use crate::qemu::Qemu;

/// Moves a guest; `listen` and `connect` are addresses as QEMU writes them.
pub(super) async fn migrate(
    source: &mut Qemu,
    target: &mut Qemu,
    listen: &str,
    connect: &str,
) -> anyhow::Result<Measure> {
    target.execute("migrate-incoming", json!({ "uri": listen })).await?;
    // As fast as it goes; what Quorate sets as well.
    let limits = json!({ "max-bandwidth": 16u64 << 30, "downtime-limit": 100 });
    source.execute("migrate-set-parameters", limits).await?;
    let begun = SystemTime::now().duration_since(UNIX_EPOCH)?;
    source.execute("migrate", json!({ "uri": connect })).await?;
    let resumed = target.when("RESUME").await?;
    let stopped = source.when("STOP").await?;
    let state = loop {
        let state = source.execute("query-migrate", Value::Null).await?;
        match state["status"].as_str() {
            Some("completed") => break state,
            Some("failed" | "cancelled") => bail!("the migration failed: {state}"),
            _ => tokio::task::yield_now().await,
        }
    };
    Ok(Measure {
        total: resumed.saturating_sub(begun),
        copying: resumed.saturating_sub(begun),
        stopped: resumed.saturating_sub(stopped),
        bytes: state["ram"]["transferred"].as_u64().unwrap_or_default(),
        ..Measure::default()
    })
}
