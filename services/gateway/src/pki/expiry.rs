//! The metric `gateway_certificate_expiry_seconds`.

use std::sync::Arc;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::gauge::ConstGauge,
    registry::Unit,
};
use quorate_daemon::Metrics;
use quorate_pki::identity::IdentityStore;

/// Registers the metric. Every scrape reads the current certificate.
pub fn register(metrics: &Metrics, identity: Arc<IdentityStore>) {
    metrics.register(|registry| registry.register_collector(Box::new(Expiry(identity))));
}

struct Expiry(Arc<IdentityStore>);

impl std::fmt::Debug for Expiry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Expiry")
    }
}

impl Collector for Expiry {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let gauge =
            ConstGauge::new(quorate_daemon::clock::unix_seconds(self.0.current().facts.not_after) as f64);
        let kind = gauge.metric_type();
        gauge.encode(encoder.encode_descriptor(
            "gateway_certificate_expiry",
            "Expiry of this node's certificate, in Unix seconds; clusterd renews it 30 days earlier",
            Some(&Unit::Seconds),
            kind,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::ca::Subject;

    use super::*;

    #[test]
    fn the_metric_reports_the_certificate_expiry() {
        let directory = tempfile::tempdir().unwrap();
        let subject = Subject { name: "n1".parse().unwrap(), addresses: Vec::new() };
        let store =
            IdentityStore::open(directory.path().to_owned(), &subject, std::time::SystemTime::now()).unwrap();
        let (store, metrics) = (Arc::new(store), Metrics::new());
        register(&metrics, store.clone());
        let expected = quorate_daemon::clock::unix_seconds(store.current().facts.not_after) as f64;
        let page = metrics.encode();
        let value = page.lines().find_map(|line| line.strip_prefix("gateway_certificate_expiry_seconds "));
        assert_eq!(value.unwrap().parse::<f64>().unwrap(), expected, "{page}");
    }
}
