//! The commands of the guide and the README do what they say: each page is typed on nodes of its own, and prints what it shows.
//!
//! A page with `console` blocks says in a comment which nodes it needs: `<!-- run: 4 nodes -->`, `<!-- run: a cluster of 4 -->`. Shown and
//! printed lines are compared by their words; numbers stand for any number, but those of votes for themselves, `...` for whatever is left out. What follows
//! `<!-- as root from here on -->` is typed only where nodes can mount, and what follows `<!-- with QEMU from here on -->` only where guests can
//! run. With `<!-- in separate networks -->` the nodes of a cluster have network namespaces of their own.

use std::{fs, path::PathBuf, process::Stdio};

use checklist::{Step, steps};
use cluster_tests::{Lab, mount, replicas, wait};
use playground::{Node, counter};
use tokio::process::Command;

/// Addresses of the nodes in the handbook, by network.
const SUBNETS: [&str; 3] = ["10.77.0.", "10.77.1.", "10.77.2."];
/// Commands that change nothing, so that they can be repeated until what they show has come about.
const LOOKS: [&str; 7] =
    ["pvecm status", "pvecm nodes", "pvecm guests", "pvecm cfg get", "pvesr status", "grep ", "ls "];
/// What begins the part of a page that needs a mount.
const AS_ROOT: &str = "<!-- as root from here on -->";
/// What begins the part of a page that needs guests.
const WITH_QEMU: &str = "<!-- with QEMU from here on -->";
/// What a page says whose nodes are apart.
const APART: &str = "<!-- in separate networks -->";

fn page(name: &str) -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../docs/guide").join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

async fn lab(page: &str) -> Lab {
    let needs = page.lines().find_map(|line| line.strip_prefix("<!-- run: ")?.strip_suffix(" -->"));
    let needs = needs.expect("the page says which nodes it needs");
    let number = |text: &str| text.parse().expect("a number of nodes");
    match (needs.strip_suffix(" nodes"), needs.strip_prefix("a cluster of ")) {
        (Some(count), _) => Lab::nodes(number(count)).await,
        (_, Some(count)) if page.contains(APART) => Lab::cluster_apart(number(count)).await,
        (_, Some(count)) => Lab::cluster(number(count)).await,
        _ => panic!("'{needs}' are no nodes"),
    }
}

/// Where the test is: what was printed as a token last.
pub(crate) struct Walk<'a> {
    lab: &'a Lab,
    is_apart: bool,
    token: String,
}

/// The commands of a section of the recovery guide.
pub(crate) fn recovery_steps(anchor: &str) -> Vec<Step> {
    let guide = page("recovery.md");
    let section = checklist::sections(&guide).into_iter().find(|section| section.anchor == anchor);
    let steps = steps(&section.unwrap_or_else(|| panic!("the guide has no section '{anchor}'")).text);
    assert!(!steps.is_empty(), "'{anchor}' has no commands");
    steps
}

/// The guide's hosts have KVM. On a host without it, this removes the warning that every start of a VM prints.
fn as_with_kvm(output: &str) -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").expect("/proc is mounted");
    let has_kvm = cpu.split_whitespace().any(|flag| ["vmx", "svm"].contains(&flag))
        && std::path::Path::new("/dev/kvm").exists();
    let is_kept = |line: &&str| has_kvm || !line.starts_with("warning: kvm: this node has no KVM");
    output.split_inclusive('\n').filter(is_kept).collect()
}

impl<'a> Walk<'a> {
    pub(crate) fn new(lab: &'a Lab) -> Self {
        Self { lab, is_apart: false, token: String::new() }
    }

    pub(crate) async fn take(&mut self, step: &Step) {
        println!("{}# {}", step.prompt, step.command);
        if step.prompt.is_empty() {
            return self.playground(&step.command).await;
        }
        if step.command.starts_with("systemctl ") || step.command.starts_with("killall ") {
            return self.service(step).await;
        }
        let said = if LOOKS.iter().any(|look| step.command.starts_with(look)) {
            wait::until("the output that the handbook shows", async || self.checked(step).await).await
        } else {
            self.checked(step).await.unwrap_or_else(|mismatch| panic!("{mismatch}"))
        };
        if step.command == "pvecm token create" {
            // The rest is what is said to the reader.
            let longest = said.split_whitespace().max_by_key(|word| word.len());
            self.token = longest.unwrap_or_default().to_owned();
        }
    }

    /// Runs a command once. Returns its output, or how the result differs from the page.
    async fn checked(&self, step: &Step) -> Result<String, String> {
        let (code, said) = self.typed(step).await;
        let expects_failure =
            step.shown.iter().any(|line| line.contains("error[") || line.contains("blocked"));
        // As if this node had a machine of its own.
        let root = self.node(step).root().as_path().display().to_string();
        let said = as_with_kvm(&said.replace(&root, ""));
        if fits(&self.here(&step.shown), &said) && (code == Some(0)) != expects_failure {
            return Ok(said);
        }
        Err(format!(
            "{}# {}: ended with {code:?} and printed\n{said}\nthe handbook shows\n{}",
            step.prompt,
            step.command,
            step.shown.join("\n")
        ))
    }

    /// What is shown, with the addresses of these nodes.
    fn here(&self, shown: &[String]) -> Vec<String> {
        shown.iter().map(|line| self.addressed(line)).collect()
    }

    fn node(&self, step: &Step) -> &Node {
        self.lab.playground().node(&step.prompt).expect("a node of the playground")
    }

    /// Here a node's services have one supervisor, which starts and stops them together, and processes of that name may be other
    /// nodes'. The letters are typed in `integration/packaging/systemd`.
    async fn service(&self, step: &Step) {
        let node = self.node(step);
        let done = match step.command.as_str() {
            "systemctl stop pve-cluster" | "systemctl stop corosync" => node.stop().await,
            "systemctl start pve-cluster" => node.start().await,
            "killall pmxcfs" => return mount::end_local_mode(node),
            other => panic!("'{other}' is nothing that a page may do"),
        };
        done.unwrap_or_else(|error| panic!("{}: {error}", step.command));
    }

    fn addressed(&self, text: &str) -> String {
        let named = (0..).zip(SUBNETS).filter(|(_, subnet)| text.contains(*subnet));
        named.fold(text.to_owned(), |text, (network, subnet)| {
            let address = self.lab.node(1).address_in(network).to_string();
            text.replace(subnet, address.strip_suffix('1').expect("the first node has the number 1"))
        })
    }

    async fn typed(&self, step: &Step) -> (Option<i32>, String) {
        let node = self.node(step);
        let line = self.addressed(&step.command).replace("TOKEN", &self.token);
        let line = ["etc", "var"].iter().fold(line, |line, top| {
            line.replace(&format!(" /{top}/"), &format!(" \"$QUORATE_ROOT\"/{top}/"))
        });
        let needs_mount = self.is_apart && step.command.contains("/etc/pve");
        let mut command = Command::from(if needs_mount {
            mount::command_inside(node, "bash")
        } else {
            node.command("bash")
        });
        command.args(["-c", &format!("{{ {line}; }} 2>&1")]).current_dir(self.lab.playground().dir());
        let ended = command.stdin(Stdio::null()).kill_on_drop(true).output().await.expect("bash runs");
        (ended.status.code(), String::from_utf8_lossy(&ended.stdout).into_owned())
    }

    async fn playground(&self, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        let ["playground", what, name] = words[..] else {
            panic!("'{command}' is nothing that a page may do")
        };
        let node = self.lab.playground().node(name).expect("a node of the playground");
        let done = match what {
            "kill" => node.kill(None).await,
            "start" => node.start().await,
            "stop" => node.stop().await,
            _ => panic!("'{command}' is nothing that a page may do"),
        };
        done.unwrap_or_else(|error| panic!("{command}: {error}"));
        if what == "start" {
            // The node's vote counts a moment before its replica does.
            replicas::same(&[self.lab.node(1), node]).await;
        }
    }
}

/// A line as words, with `#` for each number: decimal, hexadecimal, or the id of a ring.
fn words(line: &str) -> Vec<String> {
    if ["Expected votes:", "Total votes:", "Quorum:"].iter().any(|label| line.starts_with(label)) {
        return line.split_whitespace().map(str::to_owned).collect();
    }
    let is_number = |word: &str| {
        let digits = word.trim_start_matches("0x");
        let is_digit = |c: char| c.is_ascii_hexdigit() || c == '.';
        !word.starts_with("127.")
            && digits.starts_with(|c: char| c.is_ascii_digit())
            && digits.chars().all(is_digit)
    };
    line.split_whitespace()
        .map(|word| if is_number(word) { "#".to_owned() } else { word.to_owned() })
        .collect()
}

/// Whether what was printed is what is shown.
fn fits(shown: &[String], said: &str) -> bool {
    let said: Vec<&str> = said.lines().collect();
    let shown: Vec<&str> = shown.iter().map(String::as_str).collect();
    fits_from(&shown, &said)
}

fn fits_from(shown: &[&str], said: &[&str]) -> bool {
    match shown {
        [] => said.is_empty(),
        ["...", rest @ ..] => (0..=said.len()).any(|skipped| fits_from(rest, &said[skipped..])),
        [line, rest @ ..] => match said {
            [first, others @ ..] => is_line(line, first) && fits_from(rest, others),
            [] => false,
        },
    }
}

fn is_line(shown: &str, said: &str) -> bool {
    match shown.strip_suffix("...") {
        Some(begin) => said.starts_with(begin.trim_end()),
        None => words(shown) == words(said),
    }
}

fn has_qemu() -> bool {
    let found = counter::has_qemu();
    if !found {
        test_support::skip::not_tested("the guests of the handbook need QEMU");
    }
    found
}

async fn walk(name: &str) {
    let mut page = page(name);
    let end = |mark: &str, is_possible: fn() -> bool| page.find(mark).filter(|_| !is_possible());
    let ends = [end(AS_ROOT, mount::possible), end(WITH_QEMU, has_qemu)];
    if let Some(at) = ends.into_iter().flatten().min() {
        page.truncate(at);
    }
    let steps = steps(&page);
    assert!(!steps.is_empty(), "{name} has no commands");
    let lab = lab(&page).await;
    let mut walk = Walk { lab: &lab, is_apart: page.contains(APART), token: String::new() };
    for step in &steps {
        walk.take(step).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_a_cluster_and_adding_nodes() {
    walk("create-cluster.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_node() {
    walk("remove-node.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_network() {
    walk("cluster-network.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum() {
    walk("quorum.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn editing_corosync_conf() {
    walk("edit-corosync-conf.md").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_and_their_migration() {
    if has_qemu() {
        walk("migration.md").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicating_local_disks() {
    if has_qemu() {
        walk("replication.md").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guest_of_a_dead_node_is_recovered_by_hand() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let mut walk = Walk::new(&lab);
    let command = "qm create 100 --memory 16 --kvm 0 && qm start 100".to_owned();
    walk.take(&Step { prompt: "hp3".to_owned(), command, shown: Vec::new() }).await;
    lab.node(3).kill(None).await.expect("it runs");
    wait::votes_until(lab.node(1), "hp3 is missing", |votes| votes.total_votes == 2).await;
    replicas::same(&[lab.node(1), lab.node(2)]).await;
    for step in recovery_steps("a-node-is-down") {
        walk.take(&step).await;
    }
}

#[test]
fn the_walk_through_of_the_readme_ends_in_a_failover() {
    if !has_qemu() {
        return;
    }
    let sections = checklist::sections(&page("../../README.md"));
    let section = sections.iter().find(|section| section.anchor == "three-nodes-on-one-host");
    let blocks = section.expect("the README has a walk-through").text.split("```");
    let script: String = blocks.filter_map(|block| block.strip_prefix("sh\n")).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = format!("{}:{}", playground::bin_dir().unwrap().display(), std::env::var("PATH").unwrap());
    let run = |script: &str| {
        let mut command = std::process::Command::new("timeout");
        command.args(["240", "sh", "-ec", script]).env("PATH", &path);
        command.env("QUORATE_PLAYGROUND", dir.path().join("lab")).output().expect("sh runs")
    };
    let (walk, down) = (run(&script), run("playground down"));
    assert!(walk.status.success() && down.status.success(), "{walk:?}\n{down:?}");
    let printed = String::from_utf8_lossy(&walk.stdout);
    assert_eq!(printed.matches("status: running").count(), 2, "{printed}");
    let is_on = |node: &str| printed.contains(&format!("service vm:100 ({node}, start"));
    assert!(is_on("hp1") || is_on("hp2"), "{printed}");
}

#[test]
fn every_section_of_the_recovery_page_with_commands_is_run() {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests");
    let nodes = fs::read_dir(dir.join("nodes")).unwrap().map(|entry| entry.unwrap().path());
    let files = nodes.chain([dir.join("handbook.rs"), dir.join("recovery.rs")]);
    let tests: String = files.map(|file| fs::read_to_string(file).unwrap()).collect();
    for section in checklist::sections(&page("recovery.md")).iter().skip(1) {
        let is_run = tests.contains(&format!("\"{}\"", section.anchor));
        assert!(steps(&section.text).is_empty() || is_run, "no test runs '{}'", section.anchor);
    }
}

#[test]
fn every_page_with_commands_is_run() {
    let own = fs::read_to_string(file!()).or_else(|_| fs::read_to_string("tests/handbook.rs"));
    let own = own.expect("this file");
    let pages = fs::read_dir(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../docs/guide"));
    for entry in pages.expect("the handbook") {
        let name = entry.expect("a page").file_name().to_string_lossy().into_owned();
        let is_run = name == "recovery.md" || own.contains(&format!("walk(\"{name}\")"));
        assert!(steps(&page(&name)).is_empty() || is_run, "{name} has commands that nobody runs");
    }
}

#[test]
fn what_is_shown_stands_for_any_number_and_for_nothing_else() {
    let shown = ["Nodes: 4", "...", "done"].map(str::to_owned);
    assert!(fits(&shown, "Nodes:   3\na\nb\ndone\n"));
    assert!(!fits(&shown, "Nodes:   three\ndone\n"));
    assert!(!fits(&shown, "Nodes:   3\nb\n"));
    assert!(!fits(&[], "a word\n"));
}
