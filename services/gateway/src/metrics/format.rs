//! Serves a page as OpenMetrics or as Prometheus text 0.0.4. The samples are the same, but no metadata is valid in both.

use axum::response::{IntoResponse as _, Response};
use http::{
    HeaderMap,
    header::{ACCEPT, CONTENT_TYPE, VARY},
};
use quorate_daemon::metrics::CONTENT_TYPE as OPENMETRICS;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The response for an OpenMetrics `page`, in the format that the request accepts.
pub(super) fn respond(request: &HeaderMap, page: String) -> Response {
    let (content_type, body) = if wants_openmetrics(request) {
        (OPENMETRICS, page)
    } else {
        (PROMETHEUS_TEXT, prometheus_text(&page))
    };
    ([(CONTENT_TYPE, content_type), (VARY, "accept")], body).into_response()
}

fn wants_openmetrics(request: &HeaderMap) -> bool {
    accepts(request, "application/openmetrics-text") || !accepts(request, "text/plain")
}

/// Whether the request names this media type. A wildcard does not count.
fn accepts(request: &HeaderMap, media_type: &str) -> bool {
    let values = request.get_all(ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    let is_wanted = |range: &str| {
        let mut parts = range.split(';').map(str::trim);
        parts.next().is_some_and(|name| name.eq_ignore_ascii_case(media_type))
            && parts
                .find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok())
                .is_none_or(|weight| weight > 0.0)
    };
    values.flat_map(|value| value.split(',')).any(is_wanted)
}

/// In the older format, a family has the name of its samples, and there are fewer types.
fn prometheus_text(page: &str) -> String {
    let (mut text, mut help) = (String::with_capacity(page.len()), None);
    for line in page.lines() {
        let metadata = |prefix: &str| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if !line.starts_with('#') {
            text.extend([line, "\n"]);
        } else if let Some((_, description)) = metadata("# HELP ") {
            help = Some(description);
        } else if let Some((name, kind)) = metadata("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                // The suffix is reserved for counters, but `quorum_votes_total` is a released name.
                "gauge" if name.ends_with("_total") => ("", "untyped"),
                "gauge" | "histogram" | "summary" => ("", kind),
                _ => ("", "untyped"),
            };
            text.extend(
                help.take().map(|help| format!("# HELP {name}{suffix} {}\n", help.replace("\\\"", "\""))),
            );
            text += &format!("# TYPE {name}{suffix} {kind}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_metadata_differs() {
        let page =
            "# HELP a A.\n# TYPE a counter\n# UNIT a b\na_total 1\n# TYPE b info\nb_info{c=\"#\"} 1\n# EOF\n";
        let text =
            "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n# TYPE b_info gauge\nb_info{c=\"#\"} 1\n";
        assert_eq!(prometheus_text(page), text);
    }

    #[test]
    fn the_accept_header_selects_the_format() {
        let wants = |accept: &'static str| {
            wants_openmetrics(&[(ACCEPT, http::HeaderValue::from_static(accept))].into_iter().collect())
        };
        assert!(wants_openmetrics(&HeaderMap::new()) && wants("*/*"));
        assert!(wants("text/plain;q=0.2, application/openmetrics-text;version=1.0.0;q=0.5"));
        assert!(!wants("text/plain") && !wants("text/plain, application/openmetrics-text; q=0"));
    }
}
