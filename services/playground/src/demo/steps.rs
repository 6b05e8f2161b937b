//! The steps, and what each needs to hold.

use std::{
    fs,
    time::{Duration, Instant},
};

use super::{
    DemoError, failover, guest,
    shell::{Said, command, pipe, pvecm, quiet},
    votes::{Votes, members},
    writer::{Writer, missing},
};
use crate::{Error, Node, Playground};

/// How many outcomes of the writer are waited for in each step.
const OUTCOMES: usize = 20;
/// How long the cluster may take to settle after a change.
const SETTLE: Duration = Duration::from_secs(30);

/// What a step needs to hold.
pub(super) struct Step {
    number: u8,
}

impl Step {
    pub(super) fn begin(number: u8, title: &str) -> Self {
        let title = format!("Step {number}: {title}");
        println!("\n{title}\n{}", "=".repeat(title.chars().count()));
        Self { number }
    }

    /// Ends the demo unless this holds.
    pub(super) fn holds(&self, held: bool, what: impl FnOnce() -> String) -> Result<(), DemoError> {
        if held { Ok(()) } else { Err(self.broken(what())) }
    }

    pub(super) fn broken(&self, what: impl ToString) -> DemoError {
        DemoError::Broken { step: self.number, what: what.to_string() }
    }

    /// Runs `pvecm`, which must succeed.
    async fn run(&self, node: &Node, arguments: &[&str]) -> Result<Said, DemoError> {
        self.command(node, "pvecm", arguments).await
    }

    /// Runs any program, which must succeed.
    pub(super) async fn command(
        &self,
        node: &Node,
        program: &str,
        arguments: &[&str],
    ) -> Result<Said, DemoError> {
        let said = command(node, program, arguments).await;
        self.succeeded(&said, program, arguments)?;
        Ok(said)
    }

    /// Writes a line of text to a file, which must succeed.
    async fn put(&self, node: &Node, path: &str, line: &str) -> Result<(), DemoError> {
        let arguments = ["cfg", "put", path];
        self.succeeded(&pipe(node, line, &arguments).await, "pvecm", &arguments)
    }

    fn succeeded(&self, said: &Said, program: &str, arguments: &[&str]) -> Result<(), DemoError> {
        let code = said.code;
        self.holds(code == Some(0), || format!("{program} {} exited with {code:?}", arguments.join(" ")))
    }

    /// Checks a line of `pvecm status`.
    fn check(&self, said: &Said, label: &str, expected: &str) -> Result<(), DemoError> {
        let value = said.value(label);
        self.holds(value == Some(expected), || format!("'{label}' is {value:?}, not '{expected}'"))
    }

    async fn votes(&self, node: &Node) -> Result<Votes, DemoError> {
        Votes::of(node).await.map_err(|status| self.broken(status))
    }

    /// Waits until a node is quorate with these members.
    pub(super) async fn quorate_with(&self, node: &Node, expected: &[u32]) -> Result<(), DemoError> {
        let what = format!("members {expected:?}, quorate");
        let mut votes = self.votes(node).await?;
        votes.until(&what, SETTLE, |status| status.quorate && members(status) == expected).await?;
        Ok(())
    }
}

/// Runs all steps on three nodes that are in no cluster.
pub(super) async fn all(playground: &Playground, has_qemu: bool) -> Result<(), DemoError> {
    let [hp1, hp2, hp3] = ["hp1", "hp2", "hp3"].map(|name| playground.node(name));
    let (hp1, hp2, hp3) = (hp1?, hp2?, hp3?);
    create_and_join(hp1, [hp2, hp3]).await?;
    count(hp1).await?;
    replicate(playground, hp1, hp2, hp3).await?;
    let mut writer = Writer::start(hp1);
    lose_one(hp1, hp2, hp3, &mut writer).await?;
    lose_quorum(hp1, hp2, &mut writer).await?;
    come_back(playground, hp1, [hp2, hp3], writer).await?;
    if has_qemu {
        guest::moves(hp1, hp2).await?;
        failover::run(playground, hp2).await?;
    }
    Ok(())
}

/// The file of step 3, which makes the playground's second network the migration network.
fn datacenter_cfg(node: &Node) -> String {
    let address = node.address_in(1).to_string();
    let subnet = address.trim_end_matches(|c: char| c.is_ascii_digit());
    format!("# use dedicated migration network\nmigration: secure,network={subnet}0/24\n")
}

async fn create_and_join(hp1: &Node, joining: [&Node; 2]) -> Result<(), DemoError> {
    let step = Step::begin(1, "create a cluster and join it");
    step.run(hp1, &["create", "demo"]).await?;
    let address = hp1.address().to_string();
    for node in joining {
        let token = step.run(hp1, &["token", "create"]).await?;
        step.run(node, &["add", &address, "--token", token.out.trim()]).await?;
    }
    for node in [hp1, joining[0], joining[1]] {
        let mut votes = step.votes(node).await?;
        let settled = votes.until("three members with a vote each", SETTLE, |status| {
            members(status) == [1, 2, 3] && status.total_votes == 3 && status.expected_votes == 3
        });
        settled.await?;
    }
    Ok(())
}

async fn count(hp1: &Node) -> Result<(), DemoError> {
    let step = Step::begin(2, "check membership and quorum");
    let status = step.run(hp1, &["status"]).await?;
    for (label, value) in [
        ("Name", "demo"),
        ("Nodes", "3"),
        ("Quorate", "Yes"),
        ("Expected votes", "3"),
        ("Highest expected", "3"),
        ("Total votes", "3"),
        ("Quorum", "2"),
        ("Flags", "Quorate"),
    ] {
        step.check(&status, label, value)?;
    }
    let nodes = step.run(hp1, &["nodes"]).await?;
    for line in
        ["         1          1 hp1 (local)", "         2          1 hp2", "         3          1 hp3"]
    {
        step.holds(nodes.out.lines().any(|shown| shown == line), || format!("no line '{line}'"))?;
    }
    Ok(())
}

async fn replicate(playground: &Playground, hp1: &Node, hp2: &Node, hp3: &Node) -> Result<(), DemoError> {
    let step = Step::begin(3, "a file written on one node is replicated to all nodes");
    let file = playground.dir().join("datacenter.cfg");
    let content = datacenter_cfg(hp1);
    fs::write(&file, &content).map_err(Error::file("write", &file))?;
    println!("\nhp2# cat {}\n{}", file.display(), content.trim_end());
    let file = file.to_string_lossy().into_owned();
    step.run(hp2, &["cfg", "put", "datacenter.cfg", &file]).await?;
    for node in [hp1, hp3] {
        // What hp2 acknowledged is on the disks of a majority; asking for the newest state covers the third node.
        let said = step.run(node, &["cfg", "get", "datacenter.cfg", "--linearizable"]).await?;
        step.holds(said.out == content, || format!("{} has a different datacenter.cfg", node.name()))?;
    }
    fs::remove_file(&file).map_err(Error::file("remove", file))?;
    Ok(())
}

async fn lose_one(hp1: &Node, hp2: &Node, hp3: &Node, writer: &mut Writer) -> Result<(), DemoError> {
    let step = Step::begin(4, "one of three nodes fails: the other two stay quorate");
    println!("\nstarting a background writer that writes small files through hp1, one at a time");
    writer.until("acknowledged files", SETTLE, |record| record.acknowledged.len() >= OUTCOMES).await?;
    let mut votes = step.votes(hp1).await?;
    println!("\nkilling hp3: SIGKILL to all its daemons and their supervisor");
    let killed = Instant::now();
    hp3.kill(None).await?;
    votes
        .until("members [1, 2], quorate", SETTLE, |status| status.quorate && members(status) == [1, 2])
        .await?;
    println!("new quorate membership of hp1 and hp2 {} ms after the kill", killed.elapsed().as_millis());
    let status = step.run(hp1, &["status"]).await?;
    for (label, value) in [("Nodes", "2"), ("Quorate", "Yes"), ("Total votes", "2"), ("Quorum", "2")] {
        step.check(&status, label, value)?;
    }
    step.put(hp2, "demo/note", "two of three still write").await?;
    step.run(hp1, &["cfg", "get", "demo/note", "--linearizable"]).await?;
    writer.until_more("more acknowledged files", SETTLE, OUTCOMES).await?;
    Ok(())
}

async fn lose_quorum(hp1: &Node, hp2: &Node, writer: &mut Writer) -> Result<(), DemoError> {
    let step = Step::begin(5, "two of three nodes are down: the last one is read-only");
    let mut votes = step.votes(hp1).await?;
    println!("\nkilling hp2");
    let killed = Instant::now();
    hp2.kill(None).await?;
    votes.until("not quorate", SETTLE, |status| !status.quorate).await?;
    println!("hp1 detected the loss of quorum {} ms after the kill", killed.elapsed().as_millis());
    let status = pvecm(hp1, &["status"]).await;
    step.holds(status.code == Some(2), || format!("pvecm status exited with {:?}, not 2", status.code))?;
    step.check(&status, "Quorate", "No")?;
    step.check(&status, "Quorum", "2 Activity blocked")?;
    let refused = pipe(hp1, "one of three does not write", &["cfg", "put", "demo/note"]).await;
    step.holds(refused.code == Some(255), || format!("the write exited with {:?}, not 255", refused.code))?;
    for told in ["NOT_QUORATE", "votes present 1", "2 needed", "hp2", "hp3", "since"] {
        step.holds(refused.err.contains(told), || format!("the error does not mention '{told}'"))?;
    }
    let read = step.run(hp1, &["cfg", "get", "datacenter.cfg"]).await?;
    step.holds(read.out == datacenter_cfg(hp1), || "hp1 reads a different datacenter.cfg".into())?;
    writer.until("rejected writes", SETTLE, |record| record.refused >= OUTCOMES).await?;
    Ok(())
}

async fn come_back(
    playground: &Playground,
    hp1: &Node,
    returning: [&Node; 2],
    mut writer: Writer,
) -> Result<(), DemoError> {
    let step = Step::begin(6, "both nodes return: the replicas converge and no acknowledged write is lost");
    for node in returning {
        println!("\nstarting {}", node.name());
        node.start().await?;
    }
    step.quorate_with(hp1, &[1, 2, 3]).await?;
    let status = step.run(hp1, &["status"]).await?;
    step.check(&status, "Nodes", "3")?;
    step.check(&status, "Quorate", "Yes")?;
    writer.until_more("acknowledged files again", SETTLE, OUTCOMES).await?;
    let record = writer.stop().await;
    println!(
        "\nbackground writes: {} acknowledged, {} rejected, {} with unknown outcome; maximum latency {} ms",
        record.acknowledged.len(),
        record.refused,
        record.unknown,
        record.longest_pause.as_millis()
    );
    let waited = same_replicas(playground).await;
    for node in playground.nodes() {
        pvecm(node, &["cfg", "status"]).await;
    }
    waited.map_err(|error| step.broken(error))?;
    for node in playground.nodes() {
        let lost = missing(node, &record.acknowledged).await;
        step.holds(lost.is_empty(), || format!("{} is missing acknowledged files: {lost:?}", node.name()))?;
        println!("{}: all {} acknowledged files are present", node.name(), record.acknowledged.len());
    }
    Ok(())
}

/// All replicas come to the same version and checksum.
async fn same_replicas(playground: &Playground) -> Result<(), Error> {
    let replicas = async || {
        let mut replicas = Vec::new();
        for node in playground.nodes() {
            let said = quiet(node, &["cfg", "status"]).await;
            let value = |label| said.value(label).unwrap_or("?").to_owned();
            replicas.push([value("State"), value("Version"), value("Checksum")]);
        }
        replicas
    };
    let equal = async || {
        let replicas = replicas().await;
        replicas.iter().all(|replica| *replica == replicas[0] && replica[0] == "synchronised")
    };
    crate::process::wait_until("equal replicas", SETTLE, equal).await
}
