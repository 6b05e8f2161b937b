//! `rrddata`: the history of nodes, guests and storages.

use quorate_proto::usage::v1::{
    Consolidation, GetGuestHistoryRequest, GetNodeHistoryRequest, GetStorageHistoryRequest, Point, Timeframe,
    usage_service_client::UsageServiceClient,
};
use serde_json::Value;

use crate::{Context, Param, Result, Route};

pub(super) fn routes() -> Vec<Route> {
    let routes = [
        Route::get("/nodes/{node}/rrddata", "Get the node's usage history.", node),
        Route::get("/nodes/{node}/qemu/{vmid}/rrddata", "Get the VM's usage history.", guest),
        Route::get("/nodes/{node}/lxc/{vmid}/rrddata", "Get the container's usage history.", guest),
        Route::get("/nodes/{node}/storage/{storage}/rrddata", "Get the storage's usage history.", storage),
    ];
    let with_params = |route: Route| {
        route.params([
            Param::choice("timeframe", &["hour", "day", "week", "month", "year"]).required(),
            Param::choice("cf", &["AVERAGE", "MAX"]),
        ])
    };
    routes.into_iter().map(with_params).collect()
}

/// The timeframe and the consolidation function.
fn selection(c: &Context) -> (i32, i32) {
    let timeframe = Timeframe::from_str_name(&format!("TIMEFRAME_{}", c.text("timeframe").to_uppercase()));
    let consolidation = if c.str("cf") == Some("MAX") { Consolidation::Max } else { Consolidation::Average };
    (timeframe.unwrap_or_default().into(), consolidation.into())
}

fn series(points: Vec<Point>) -> Value {
    let entry = |point: Point| {
        let time = ("time".to_owned(), point.time.unwrap_or_default().seconds.into());
        Value::Object(
            point.values.into_iter().map(|(name, value)| (name, Value::from(value))).chain([time]).collect(),
        )
    };
    points.into_iter().map(entry).collect()
}

async fn node(c: Context) -> Result<Value> {
    let (timeframe, consolidation) = selection(&c);
    let request = GetNodeHistoryRequest { timeframe, consolidation };
    Ok(series(UsageServiceClient::new(c.channel()).get_node_history(request).await?.into_inner().points))
}

async fn guest(c: Context) -> Result<Value> {
    let (timeframe, consolidation) = selection(&c);
    let request = GetGuestHistoryRequest { vmid: c.vmid(), timeframe, consolidation, local_only: false };
    Ok(series(UsageServiceClient::new(c.channel()).get_guest_history(request).await?.into_inner().points))
}

async fn storage(c: Context) -> Result<Value> {
    let (timeframe, consolidation) = selection(&c);
    let request = GetStorageHistoryRequest { storage: c.text("storage"), timeframe, consolidation };
    Ok(series(UsageServiceClient::new(c.channel()).get_storage_history(request).await?.into_inner().points))
}
