//! Where spans are exported to, as OpenTelemetry's environment variables say.
//!
//! A mistake in them never stops anybody: it is told as a warning, and the process goes on without export.
//!
//! Sources: OpenTelemetry, "General SDK configuration" and "OTLP exporter configuration".

use std::fs;

use opentelemetry_otlp::{SpanExporter, WithTonicConfig as _};
use quorate_http::Trust;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use crate::telemetry::chain;

/// Whom the system trusts. Source: Debian's ca-certificates.
const SYSTEM_CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// What the environment says about export. Built by [`Export::of`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Export {
    /// The collector; `None`: nothing is exported.
    collector: Option<Collector>,
    /// What was odd about the settings; to be logged once there is a log.
    warnings: Vec<String>,
}

/// A collector of spans.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Collector {
    /// Its URL, with a scheme.
    endpoint: String,
    /// A file with the certificates of the authorities to trust.
    certificate: String,
    /// The PEM files with the client certificate and its key, for mutual TLS.
    identity: Option<(String, String)>,
}

impl Export {
    /// Reads the settings. `variable` gives the value of an environment variable.
    pub(crate) fn of(variable: impl Fn(&str) -> Option<String>) -> Self {
        let set = |name: &str| variable(name).filter(|value| !value.is_empty());
        // The name for spans alone goes before the one for everything.
        let otlp = |what: &str| {
            set(&format!("OTEL_EXPORTER_OTLP_TRACES_{what}"))
                .or_else(|| set(&format!("OTEL_EXPORTER_OTLP_{what}")))
        };
        let is_true = |value: String| value.eq_ignore_ascii_case("true");
        let mut warnings = Vec::new();
        let exporter = set("OTEL_TRACES_EXPORTER").unwrap_or_else(|| "otlp".to_owned());
        let Some(endpoint) = otlp("ENDPOINT") else { return Self::default() };
        if set("OTEL_SDK_DISABLED").is_some_and(is_true) || exporter == "none" {
            return Self::default();
        }
        if exporter != "otlp" {
            warnings.push(format!(
                "invalid OTEL_TRACES_EXPORTER '{exporter}': expected otlp or none; no spans are exported"
            ));
            return Self { collector: None, warnings };
        }
        if let Some(protocol) = otlp("PROTOCOL").filter(|protocol| protocol != "grpc") {
            warnings.push(format!("unsupported OTEL_EXPORTER_OTLP_PROTOCOL '{protocol}'; using grpc"));
        }
        let insecure = otlp("INSECURE").is_some_and(is_true);
        let identity = match (otlp("CLIENT_CERTIFICATE"), otlp("CLIENT_KEY")) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                warnings.push(
                    "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together; \
                     no spans are exported"
                        .to_owned(),
                );
                return Self { collector: None, warnings };
            }
        };
        let collector = Collector {
            identity,
            endpoint: with_scheme(endpoint, insecure),
            certificate: otlp("CERTIFICATE").unwrap_or_else(|| SYSTEM_CERTIFICATES.to_owned()),
        };
        if collector.identity.is_some() && !collector.endpoint.starts_with("https://") {
            warnings.push(
                "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE has no effect, as the endpoint does not use TLS"
                    .to_owned(),
            );
        }
        Self { collector: Some(collector), warnings }
    }

    /// The exporter, if there is to be one, and everything that should be logged. Must be called inside a
    /// runtime; nothing is connected before the first spans.
    pub(crate) fn exporter(self) -> (Option<SpanExporter>, Vec<String>) {
        let Self { collector, mut warnings } = self;
        let Some(collector) = collector else { return (None, warnings) };
        match collector.exporter() {
            Ok(exporter) => (Some(exporter), warnings),
            Err(why) => {
                warnings.push(format!("cannot export spans to '{}': {why}", collector.endpoint));
                (None, warnings)
            }
        }
    }
}

impl Collector {
    fn exporter(&self) -> Result<SpanExporter, String> {
        let builder = SpanExporter::builder().with_tonic().with_channel(self.channel()?);
        builder.build().map_err(|error| chain(&error))
    }

    fn channel(&self) -> Result<Channel, String> {
        let mut endpoint = Endpoint::from_shared(self.endpoint.clone()).map_err(|error| chain(&error))?;
        if endpoint.uri().scheme_str() == Some("https") {
            let read = |what: &str, path: &str| {
                fs::read(path).map_err(|error| format!("cannot read the {what} in {path}: {error}"))
            };
            let trust = Trust::of_pem(&read("certificates", &self.certificate)?);
            let trust = trust.map_err(|error| format!("{}: {error}", self.certificate))?;
            let mut tls = ClientTlsConfig::new();
            if let Some((certificate, key)) = &self.identity {
                let (certificate, key) = (read("client certificate", certificate)?, read("client key", key)?);
                tls = tls.identity(Identity::from_pem(certificate, key));
            }
            endpoint = endpoint.tls_config_with_verifier(tls, trust).map_err(|error| chain(&error))?;
        }
        Ok(endpoint.connect_lazy())
    }
}

/// An address without a scheme is one with TLS, unless it is said to be insecure.
fn with_scheme(endpoint: String, insecure: bool) -> String {
    match (endpoint.contains("://"), insecure) {
        (true, _) => endpoint,
        (false, true) => format!("http://{endpoint}"),
        (false, false) => format!("https://{endpoint}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4317");

    fn export(variables: &[(&str, &str)]) -> Export {
        Export::of(|name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn without_an_endpoint_nothing_is_exported() {
        assert_eq!(export(&[]), Export::default());
        assert_eq!(export(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "")]), Export::default());
    }

    #[test]
    fn a_disabled_sdk_and_the_exporter_none_export_nothing_and_are_no_mistake() {
        assert_eq!(export(&[ENDPOINT, ("OTEL_SDK_DISABLED", "True")]), Export::default());
        assert_eq!(export(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]), Export::default());
    }

    #[test]
    fn the_endpoint_for_traces_goes_before_the_one_for_all() {
        let export = export(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://traces:4317")]);
        assert_eq!(export.collector.unwrap().endpoint, "http://traces:4317");
    }

    #[test]
    fn another_protocol_or_exporter_is_a_warning() {
        let http = export(&[ENDPOINT, ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")]);
        assert!(http.collector.is_some());
        assert_eq!(http.warnings, ["unsupported OTEL_EXPORTER_OTLP_PROTOCOL 'http/protobuf'; using grpc"]);
        let zipkin = export(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "zipkin")]);
        assert_eq!((zipkin.collector.is_some(), zipkin.warnings.len()), (false, 1));
    }

    #[test]
    fn an_endpoint_without_a_scheme_has_tls_unless_it_is_said_to_be_insecure() {
        let endpoint = |variables: &[(&str, &str)]| export(variables).collector.unwrap().endpoint;
        let bare = ("OTEL_EXPORTER_OTLP_ENDPOINT", "127.0.0.1:4317");
        assert_eq!(endpoint(&[ENDPOINT]), "http://127.0.0.1:4317");
        assert_eq!(endpoint(&[bare]), "https://127.0.0.1:4317");
        assert_eq!(endpoint(&[bare, ("OTEL_EXPORTER_OTLP_INSECURE", "true")]), "http://127.0.0.1:4317");
    }

    #[tokio::test]
    async fn a_collector_with_tls_can_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        fs::write(&path, "").unwrap();
        let certificate = ("OTEL_EXPORTER_OTLP_CERTIFICATE", path.to_str().unwrap());
        for endpoint in ["https://127.0.0.1:4317", "127.0.0.1:4317"] {
            let export = export(&[("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint), certificate]);
            let (exporter, warnings) = export.exporter();
            assert!(exporter.is_some(), "{endpoint}: {warnings:?}");
        }
    }

    #[test]
    fn a_client_certificate_needs_its_key_and_tls() {
        let certificate = ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "/a.pem");
        let half = export(&[ENDPOINT, certificate]);
        assert!(half.collector.is_none() && half.warnings[0].contains("must be set together"));
        let plain = export(&[ENDPOINT, certificate, ("OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY", "/a.key")]);
        assert_eq!(plain.collector.unwrap().identity, Some(("/a.pem".to_owned(), "/a.key".to_owned())));
        assert!(plain.warnings[0].contains("has no effect"));
    }

    #[tokio::test]
    async fn an_exporter_that_cannot_be_built_is_a_warning() {
        for variables in [
            [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://not a host"), ("", "")],
            [
                ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://127.0.0.1:4317"),
                ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nowhere"),
            ],
        ] {
            let (exporter, warnings) = export(&variables).exporter();
            assert!(exporter.is_none());
            assert!(warnings[0].starts_with("cannot export spans to '"), "{warnings:?}");
        }
    }
}
