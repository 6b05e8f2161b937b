//! Metric families with their types, and samples with their labels.

use cluster_tests::{Lab, wait};
use playground::Node;

use super::Surface;
use crate::nodes::host;

/// Labels whose values are fixed by the product, so that queries name them.
const ENUMERATED: [&str; 6] = ["daemon", "event", "role", "outcome", "content", "state"];

/// One sample of each group of metrics that a timer produces.
const SAMPLED: [&str; 3] = ["usage_guest_cpus{", "guest_storage_size_bytes{", "ha_failover_unplaced_guests{"];

/// The pages of all nodes, once a running HA guest has been sampled.
pub async fn scrape_all(lab: &Lab) -> String {
    wait::until("the sampled metrics", async || {
        let pages: String = lab.all().into_iter().map(scrape).collect();
        let missing = SAMPLED.into_iter().find(|sample| !pages.contains(sample));
        missing.map_or(Ok(pages), Err)
    })
    .await
}

/// Fetches a node's metrics page from inside its network namespace.
#[must_use]
pub fn scrape(node: &Node) -> String {
    let script = r#"exec 3<>"/dev/tcp/$0/9100" && printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3 && cat <&3"#;
    let response =
        host(node.command("timeout").args(["30", "bash", "-c", script]).arg(node.address().to_string()));
    response.split_once("\r\n\r\n").expect("an HTTP response").1.to_owned()
}

/// The surface of OpenMetrics text.
#[must_use]
pub fn observe(page: &str) -> Surface {
    let mut surface = Surface::default();
    for line in page.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            surface.add(name, [format!("type={kind}")]);
        } else if let Some((sample, _)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#')) {
            let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
            let labels =
                labels.trim_end_matches("\"}").split("\",").filter_map(|label| label.split_once("=\""));
            let item = |(label, value): (&str, &str)| {
                if ENUMERATED.contains(&label) {
                    format!("{{{label}={value}}}")
                } else {
                    format!("{{{label}}}")
                }
            };
            surface.add(name, labels.map(item));
        }
    }
    surface
}
