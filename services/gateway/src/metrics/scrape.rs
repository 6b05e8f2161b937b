//! `GET /metrics` (all daemons, merged) and `GET /metrics/<daemon>` (one daemon).

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    Router,
    extract::{Path, State},
    response::{IntoResponse as _, Response},
    routing::get,
};
use futures_util::future::join_all;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use quorate_daemon::Metrics;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::{Part, format, merge};
use crate::{
    NAME,
    proxy::daemons::{CORE_DAEMONS, Daemons, OPTIONAL_DAEMONS},
};

/// Deadline for scraping one daemon.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit of one daemon's metrics, in bytes: about a hundred times the largest.
const SIZE_MAX: usize = 8 * 1024 * 1024;

struct Scraper {
    daemons: Daemons,
    own: Metrics,
}

/// The metrics routes, without authentication.
pub fn router(daemons: Daemons, own: Metrics) -> Router {
    Router::new()
        .route("/metrics", get(merged))
        .route("/metrics/{daemon}", get(single))
        .with_state(Arc::new(Scraper { daemons, own }))
}

impl Scraper {
    /// The daemons to scrape. An optional daemon is omitted while its socket does not exist.
    fn targets(&self) -> Vec<&'static str> {
        let optional =
            OPTIONAL_DAEMONS.into_iter().filter(|daemon| self.daemons.root().socket(daemon).exists());
        CORE_DAEMONS.into_iter().chain(optional).chain([NAME]).collect()
    }

    async fn scrape(&self, daemon: &str) -> Option<String> {
        if daemon == NAME {
            return Some(self.own.encode());
        }
        let request = Request::get("/metrics").body(Body::empty()).expect("a path is a valid target");
        let read = async {
            let response = self.daemons.untraced(daemon).oneshot(request).await.ok()?;
            let body = Limited::new(response.into_body(), SIZE_MAX).collect().await.ok()?;
            String::from_utf8(body.to_bytes().to_vec()).ok()
        };
        tokio::time::timeout(TIMEOUT, read).await.ok()?
    }
}

async fn merged(State(scraper): State<Arc<Scraper>>, headers: HeaderMap) -> Response {
    let started = SystemTime::now();
    let daemons = scraper.targets();
    let texts = join_all(daemons.iter().map(|daemon| scraper.scrape(daemon))).await;
    let parts: Vec<Part<'_>> =
        daemons.iter().zip(&texts).map(|(daemon, text)| Part { daemon, text: text.as_deref() }).collect();
    format::respond(&headers, merge(&parts, started))
}

async fn single(
    State(scraper): State<Arc<Scraper>>,
    Path(daemon): Path<String>,
    headers: HeaderMap,
) -> Response {
    let targets = scraper.targets();
    if !targets.contains(&daemon.as_str()) {
        let message = format!("unknown daemon '{daemon}': expected one of {}\n", targets.join(", "));
        return (StatusCode::NOT_FOUND, message).into_response();
    }
    match scraper.scrape(&daemon).await {
        Some(text) => format::respond(&headers, text),
        None => (StatusCode::SERVICE_UNAVAILABLE, format!("{daemon} is not responding\n")).into_response(),
    }
}
