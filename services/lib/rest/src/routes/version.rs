//! The API version, and the node features that Quorate lacks but that monitoring clients always query.

use quorate_proto::gateway::v1::{GetClusterRequest, cluster_service_client::ClusterServiceClient};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{API_VERSION, Context, Result, Route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/version", "Get the API version.", |_| async { Ok(version()) }),
        Route::get("/nodes/{node}/version", "Get the API version of a node.", |c| of_node(c, version())),
        Route::get("/nodes/{node}/subscription", "Get the subscription; there is none.", |c| {
            of_node(c, json!({ "status": "notfound" }))
        }),
    ]
}

fn version() -> Value {
    let repoid = data_encoding::HEXLOWER.encode(&Sha256::digest(env!("CARGO_PKG_VERSION")));
    let release = API_VERSION.rsplit_once('.').map(|(release, _)| release);
    json!({ "version": API_VERSION, "release": release, "repoid": repoid[..8] })
}

/// Returns `reply` if the node in the path responds.
async fn of_node(c: Context, reply: Value) -> Result<Value> {
    if c.node() != c.local_node() {
        ClusterServiceClient::new(c.channel()).get_cluster(GetClusterRequest {}).await?;
    }
    Ok(reply)
}
