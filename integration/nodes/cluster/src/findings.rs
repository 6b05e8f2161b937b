//! Runs tables of findings. Each [`Row`] breaks one thing, sees its finding appear, applies the printed remedy, and sees it clear.
//!
//! Findings are read from the periodic examination, which notifications and metrics use, and compared with `pvecm doctor`.

use std::{process::Stdio, time::Duration};

use futures_util::future::join_all;
use playground::Node;
use serde_json::Value;
use tokio::{process::Command, sync::Mutex, time::sleep};

use crate::{Lab, cli, wait};

/// The time in which a finding must appear or clear.
const LIMIT: Duration = Duration::from_secs(30);
/// Each query starts a process, and all rows of a table query at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One fault.
#[derive(Debug, Clone, Copy)]
pub struct Row<'a> {
    /// The ID of the finding.
    pub id: &'a str,
    /// A part of its reason, which distinguishes it from other findings with that ID.
    pub reason: &'a str,
    /// The number of the node on which the fault and the remedy run.
    pub node: usize,
    /// The [script](sh) that causes the fault.
    pub fault: &'a str,
    /// The steps of the remedy.
    pub remedy: &'a [Step<'a>],
}

/// A step of a remedy.
#[derive(Debug, Clone, Copy)]
pub enum Step<'a> {
    /// Runs the first command in single quotes of the printed remedy that contains this text.
    Printed(&'a str),
    /// Asserts that the printed remedy has this advice, and follows it with this [script](sh).
    Manual(&'a str, &'a str),
}

/// Runs a shell script in a node's root directory. Each command must succeed.
pub async fn sh(node: &Node, script: &str) {
    let mut command = Command::from(node.command("sh"));
    command.args(["-ec", script]).current_dir(node.root().as_path()).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.expect("sh runs");
    assert!(output.status.success(), "{}: {script}: {output:?}", node.name());
}

/// Runs the rows concurrently, so they must be independent; their scripts run one at a time. Node 1 observes.
pub async fn run(lab: &Lab, rows: &[Row<'_>]) {
    run_rows(lab, rows, true).await;
}

/// Like [`run`], but without `pvecm doctor`, which would renew the cached results that the other rows wait for.
pub async fn run_periodic(lab: &Lab, rows: &[Row<'_>]) {
    run_rows(lab, rows, false).await;
}

/// Like [`run_periodic`], but one row after the other.
pub async fn run_each(lab: &Lab, rows: &[Row<'_>]) {
    for row in rows {
        run_periodic(lab, &[*row]).await;
    }
}

async fn run_rows(lab: &Lab, rows: &[Row<'_>], with_doctor: bool) {
    let (observer, turn) = (lab.node(1), &Mutex::new(()));
    let before = examined(observer).await;
    join_all(rows.iter().map(|row| {
        assert!(!before.iter().any(|found| is_match(found, row.id, row.reason)), "before its fault: {row:?}");
        async move {
            let (node, held) = (lab.node(row.node), turn.lock().await);
            sh(node, row.fault).await;
            drop(held);
            let finding = if with_doctor {
                appears(observer, row.id, row.reason).await
            } else {
                is_listed(observer, row.id, row.reason).await
            };
            let held = turn.lock().await;
            apply(node, &finding, row.remedy).await;
            drop(held);
            clears(observer, row.id, row.reason).await;
        }
    }))
    .await;
}

/// Waits for a finding in the periodic list, and returns it.
pub async fn is_listed(observer: &Node, id: &str, reason: &str) -> Value {
    let what = format!("{id} with '{reason}'");
    let finding = wait::within(&what, LIMIT, async || find(listed(observer).await?, id, reason)).await;
    assert!(!finding["since"].is_null() && finding["way_out"] != "", "{finding}");
    finding
}

/// Like [`is_listed`], and then waits until doctor reports it too.
pub async fn appears(observer: &Node, id: &str, reason: &str) -> Value {
    let finding = is_listed(observer, id, reason).await;
    wait::until(&format!("doctor reports {finding}"), async || find(examined(observer).await, id, reason))
        .await;
    finding
}

/// Applies a finding's remedy.
pub async fn apply(node: &Node, finding: &Value, steps: &[Step<'_>]) {
    let remedy = finding["way_out"].as_str().expect("a remedy");
    for step in steps {
        let script = match *step {
            Step::Printed(part) => {
                let mut quoted = remedy.split(" '").skip(1).filter_map(|rest| Some(rest.split_once('\'')?.0));
                quoted.find(|command| command.contains(part))
            }
            Step::Manual(advice, script) => remedy.contains(advice).then_some(script),
        };
        sh(node, script.unwrap_or_else(|| panic!("the remedy lacks {step:?}: {finding}"))).await;
    }
}

/// Waits until a finding is gone. One that could not be verified has not cleared.
pub async fn clears(observer: &Node, id: &str, reason: &str) {
    wait::within(&format!("{id} with '{reason}' clears"), LIMIT, async || {
        listed(observer).await?.into_iter().find(|found| is_match(found, id, reason)).map_or(Ok(()), Err)
    })
    .await;
}

/// The errors and warnings of `pvecm doctor`.
pub async fn examined(observer: &Node) -> Vec<Value> {
    let arguments = ["doctor", "-o", "json"];
    wait::until("doctor responds", async || query(observer, &arguments, ["findings", "warnings"]).await).await
}

async fn listed(observer: &Node) -> Result<Vec<Value>, Value> {
    sleep(POLL_INTERVAL).await;
    query(observer, &["health", "list", "-o", "json"], ["findings", "unverified"]).await
}

async fn query(observer: &Node, arguments: &[&str], lists: [&str; 2]) -> Result<Vec<Value>, Value> {
    let said = cli::pvecm(observer, arguments).await;
    let report: Value = serde_json::from_str(&said.out).unwrap_or_default();
    let lists: Option<Vec<Vec<Value>>> = lists.iter().map(|list| report[*list].as_array().cloned()).collect();
    lists.map(|lists| lists.concat()).ok_or_else(|| format!("{said:?}").into())
}

fn find(all: Vec<Value>, id: &str, reason: &str) -> Result<Value, Value> {
    all.iter().find(|found| is_match(found, id, reason)).cloned().ok_or(Value::from(all))
}

fn is_match(finding: &Value, id: &str, reason: &str) -> bool {
    finding["id"] == id && finding["reason"].as_str().is_some_and(|text| text.contains(reason))
}
