//! Read-only queries about everything a node stores, with the results that the release returned.

use std::{fs, path::Path};

use cluster_tests::Lab;
use playground::Node;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::nodes;

const FILE: &str = "transcript.json";
const LISTING: &str = "pvecm cfg ls --recursive";
/// Old contents are compared for this many versions of a file; only the histories of erased secrets are longer.
const DIFFS_MAX: usize = 10;

/// One query and its result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Query {
    /// The node's name.
    pub node: String,
    /// The command line.
    pub command: String,
    /// Its JSON output.
    pub result: Value,
}

/// The queries of one fixture.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Transcript(pub Vec<Query>);

/// Whether running daemons rewrite a path by themselves. Certificates are reissued; VMs 104 and 105 are the two sides of the interrupted clone.
#[must_use]
pub fn is_volatile(path: &str) -> bool {
    ["/lrm_status", "ha/manager_status", "ha/crm_commands", "/pve-ssl.pem", "/104.conf", "/105.conf"]
        .iter()
        .any(|end| path.ends_with(end))
        || path.starts_with("priv/lease/")
}

async fn query(node: &Node, command: &str) -> Value {
    let mut result = nodes::json(node, command).await;
    if let (LISTING, Some(entries)) = (command, result.as_array_mut()) {
        entries.retain(|entry| !is_volatile(entry["path"].as_str().unwrap_or_default()));
    }
    result
}

impl Transcript {
    /// Runs a query and records its result.
    pub async fn add(&mut self, node: &Node, command: &str) -> Value {
        let result = query(node, command).await;
        self.0.push(Query {
            node: node.name().to_owned(),
            command: command.to_owned(),
            result: result.clone(),
        });
        result
    }

    /// Records every entry of a node's config store with its content, history and old contents, and the history of `deleted` paths.
    pub async fn add_store(&mut self, node: &Node, deleted: &[&str]) {
        let listing = self.add(node, LISTING).await;
        let files = listing.as_array().expect("a list").iter().filter(|entry| entry["kind"] == "file");
        let files: Vec<&str> = files.map(|entry| entry["path"].as_str().expect("a path")).collect();
        for path in &files {
            self.add(node, &format!("pvecm cfg get {path}")).await;
        }
        for path in files.iter().chain(deleted) {
            let history = self.add(node, &format!("pvecm cfg history {path} --limit 1000")).await;
            let kept =
                history.as_array().expect("a list").iter().filter(|version| version["sha256"].is_string());
            let versions: Vec<&Value> = kept.map(|version| &version["version"]).collect();
            for pair in versions.windows(2).filter(|_| versions.len() <= DIFFS_MAX) {
                let diff = format!("pvecm cfg diff {path} {} {}", pair[1], pair[0]);
                // A path has no content at a version that renamed its file away, as a migration does.
                if !nodes::run(node, &diff, "").await.err.starts_with("error[NOT_FOUND]") {
                    self.add(node, &diff).await;
                }
            }
        }
    }

    /// Writes the transcript into a fixture's directory.
    pub fn write(&self, dir: &Path) {
        fs::write(dir.join(FILE), serde_json::to_vec_pretty(self).expect("plain data")).expect("a file");
    }

    /// Takes the transcript out of an unpacked fixture.
    #[must_use]
    pub fn take(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let transcript = serde_json::from_slice(&fs::read(&path).expect("a transcript")).expect("valid JSON");
        fs::remove_file(path).expect("it is ours");
        transcript
    }

    /// Repeats all queries, and describes every result that differs.
    pub async fn differences(&self, lab: &Lab) -> Vec<String> {
        assert!(!self.0.is_empty(), "the transcript is empty");
        let mut differences = Vec::new();
        for Query { node, command, result } in &self.0 {
            let current = query(lab.playground().node(node).expect("a node of the fixture"), command).await;
            let mut result = result.clone();
            // The feature level is that of the running programs, and not stored: it may rise, but not fall.
            for key in ["cluster_level", "local_level"] {
                if let Some(level) = result.get_mut(key) {
                    *level = level.as_u64().max(current[key].as_u64()).into();
                }
            }
            differences
                .extend(difference("", &result, &current).map(|text| format!("{node}: {command}: {text}")));
        }
        differences
    }
}

/// The first place where `current` differs from `recorded`. Objects may have gained keys; nothing else may change.
#[must_use]
pub fn difference(path: &str, recorded: &Value, current: &Value) -> Option<String> {
    match (recorded, current) {
        (Value::Object(recorded), Value::Object(current)) => recorded.iter().find_map(|(key, value)| {
            let path = format!("{path}.{key}");
            current
                .get(key)
                .map_or_else(|| Some(format!("{path} is missing")), |now| difference(&path, value, now))
        }),
        (Value::Array(recorded), Value::Array(current)) => {
            let mut pairs = recorded.iter().zip(current).enumerate();
            pairs
                .find_map(|(index, (value, now))| difference(&format!("{path}[{index}]"), value, now))
                .or_else(|| {
                    (recorded.len() != current.len())
                        .then(|| format!("{path} had {} elements, has {}", recorded.len(), current.len()))
                })
        }
        _ => (recorded != current).then(|| format!("{path} was {recorded}, is {current}")),
    }
}
