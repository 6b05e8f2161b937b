//! Merges the metrics of all daemons into one page.
//!
//! Each daemon serves its own OpenMetrics text, and some families, such as call durations, exist in several. On the merged
//! page every sample has the label `daemon` and each family appears once, as the format requires.

use std::time::{SystemTime, UNIX_EPOCH};

/// The scrape of one daemon.
pub struct Part<'a> {
    /// The daemon's name.
    pub daemon: &'a str,
    /// Its metrics; `None` if it did not respond.
    pub text: Option<&'a str>,
}

/// A metric family: the metadata of the first daemon that has it, and the samples of all.
struct Family<'a> {
    name: &'a str,
    description: Vec<&'a str>,
    samples: Vec<String>,
}

/// Merges the metrics of several daemons. One that did not respond has `quorate_daemon_up` 0. `scraped_at` is this node's clock at
/// the start of the scrape.
#[must_use]
pub fn merge(parts: &[Part<'_>], scraped_at: SystemTime) -> String {
    let mut families: Vec<Family<'_>> = Vec::new();
    for part in parts {
        add(&mut families, part);
    }
    let mut page = String::new();
    for family in &families {
        for line in family.description.iter().copied().chain(family.samples.iter().map(String::as_str)) {
            page.push_str(line);
            page.push('\n');
        }
    }
    page.push_str("# HELP quorate_daemon_up Whether the daemon responded to the scrape.\n");
    page.push_str("# TYPE quorate_daemon_up gauge\n");
    for Part { daemon, text } in parts {
        page.push_str(&format!("quorate_daemon_up{{daemon=\"{daemon}\"}} {}\n", u8::from(text.is_some())));
    }
    // Comparing this with the scrape timestamp reveals clock skew between nodes.
    let clock = scraped_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    page.push_str(
        "# HELP quorate_clock_seconds The node's clock at the time of the scrape, in Unix seconds.\n",
    );
    page.push_str("# TYPE quorate_clock_seconds gauge\n# UNIT quorate_clock_seconds seconds\n");
    page.push_str(&format!("quorate_clock_seconds {clock:.3}\n"));
    page.push_str("# EOF\n");
    page
}

fn add<'a>(families: &mut Vec<Family<'a>>, part: &Part<'a>) {
    let mut current: Option<usize> = None;
    // Only the part that adds a family supplies its metadata.
    let mut is_new = false;
    for line in part.text.unwrap_or_default().lines().filter(|line| !line.is_empty()) {
        let is_sample = !line.starts_with('#');
        let name = if is_sample { line.split(['{', ' ']).next() } else { described(line) };
        let Some(name) = name else { continue };
        let belongs_to = |family: &str| if is_sample { name.starts_with(family) } else { name == family };
        if current.is_none_or(|at| !belongs_to(families[at].name)) {
            current = families.iter().position(|family| family.name == name);
            is_new = current.is_none();
        }
        let at = *current.get_or_insert_with(|| {
            families.push(Family { name, description: Vec::new(), samples: Vec::new() });
            families.len() - 1
        });
        if is_sample {
            families[at].samples.push(labelled(line, name, part.daemon));
        } else if is_new {
            families[at].description.push(line);
        }
    }
}

/// The family that a metadata line describes; `None` for another comment, such as `# EOF`.
fn described(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix('#')?.split_ascii_whitespace();
    let is_metadata = matches!(words.next(), Some("HELP" | "TYPE" | "UNIT"));
    words.next().filter(|_| is_metadata)
}

fn labelled(line: &str, name: &str, daemon: &str) -> String {
    let rest = &line[name.len()..];
    match rest.strip_prefix('{') {
        Some(labels) if labels.starts_with('}') => format!("{name}{{daemon=\"{daemon}\"{labels}"),
        Some(labels) => format!("{name}{{daemon=\"{daemon}\",{labels}"),
        None => format!("{name}{{daemon=\"{daemon}\"}}{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CALLS: &str = "# HELP calls Calls.\n# TYPE calls counter\ncalls_total{method=\"a\"} 1\ncalls_total{method=\"b\"} 2\n# EOF\n";

    #[test]
    fn a_shared_family_appears_once_with_all_samples() {
        let parts = [
            Part { daemon: "quorumd", text: Some(CALLS) },
            Part {
                daemon: "configd",
                text: Some("# HELP calls Calls.\n# TYPE calls counter\ncalls_total 7\n# EOF\n"),
            },
        ];

        let page = merge(&parts, UNIX_EPOCH);

        assert_eq!(page.matches("# TYPE calls counter").count(), 1, "{page}");
        assert!(page.contains("calls_total{daemon=\"quorumd\",method=\"a\"} 1\n"), "{page}");
        assert!(page.contains("calls_total{daemon=\"configd\"} 7\n"), "{page}");
        assert_eq!(page.matches("# EOF").count(), 1);
        assert!(page.ends_with("# EOF\n"));
    }

    #[test]
    fn samples_of_one_family_stay_together() {
        let parts = [
            Part { daemon: "a", text: Some("# TYPE x gauge\nx 1\n# TYPE y gauge\ny 1\n") },
            Part { daemon: "b", text: Some("# TYPE y gauge\ny 2\n# TYPE x gauge\nx 2\n") },
        ];
        let page = merge(&parts, UNIX_EPOCH);
        let lines: Vec<&str> = page.lines().take(6).collect();
        assert_eq!(
            lines,
            [
                "# TYPE x gauge",
                "x{daemon=\"a\"} 1",
                "x{daemon=\"b\"} 2",
                "# TYPE y gauge",
                "y{daemon=\"a\"} 1",
                "y{daemon=\"b\"} 2",
            ]
        );
    }

    #[test]
    fn an_unresponsive_daemon_is_reported_as_down_along_with_the_node_clock() {
        let scraped_at = UNIX_EPOCH + std::time::Duration::from_millis(1_800_000_000_250);
        let page = merge(&[Part { daemon: "quorumd", text: None }], scraped_at);
        assert!(page.contains("quorate_daemon_up{daemon=\"quorumd\"} 0\n"), "{page}");
        assert!(page.contains("\nquorate_clock_seconds 1800000000.250\n"), "{page}");
    }

    proptest! {
        #[test]
        fn no_text_makes_the_merge_panic(text in "([#a-z{} =\"\\n]|# (TYPE|HELP) x ){0,80}") {
            let parts = [Part { daemon: "a", text: Some(&text) }, Part { daemon: "b", text: Some(&text) }];
            let _ = merge(&parts, UNIX_EPOCH);
        }
    }
}
