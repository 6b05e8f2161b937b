//! An administrator's session on three nodes, from `pvecm create` to `pvecm delnode`, with `-o json` on every command.
//!
//! A step's subject is its phase and its command line as written here, so neither may change once a release has recorded it.

mod management;
mod protection;

use std::path::Path;

use cluster_tests::{Lab, cli};
use playground::{Node, shell::Said};

use super::{Surface, metrics, output, routes};
use crate::nodes::{self, until_prints};

/// What a session observed.
#[derive(Debug)]
pub struct Observed {
    /// The results of the commands.
    pub output: Surface,
    /// The metrics pages of all nodes while guests ran.
    pub metrics: String,
    /// The OpenAPI description of the REST API.
    pub routes: serde_json::Value,
}

/// Runs the session with the programs of a directory. Requires [`nodes::can_isolate`].
pub async fn run(programs: &Path) -> Observed {
    let lab = nodes::isolated(programs).await;
    let scratch = tempfile::tempdir().expect("a directory");
    let mut session = Session {
        lab: &lab,
        dir: scratch.path(),
        phase: "",
        variables: Vec::new(),
        output: Surface::default(),
        unexpected: Vec::new(),
    };
    session.set("dir", &scratch.path().to_string_lossy());
    session.form_cluster().await;
    session.inspect_cluster().await;
    session.files().await;
    session.users().await;
    session.firewall().await;
    session.replication().await;
    session.virtual_machines().await;
    session.containers().await;
    session.permissions().await;
    session.storages().await;
    session.templates().await;
    session.tasks().await;
    session.high_availability().await;
    session.placement().await;
    session.supervision().await;
    let routes = routes::fetch(lab.node(1)).await;
    let metrics = metrics::scrape_all(&lab).await;
    session.remove_guests().await;
    session.partition().await;
    session.shrink_cluster().await;
    assert!(session.unexpected.is_empty(), "unexpected outcomes: {:#?}", session.unexpected);
    Observed { output: session.output, metrics, routes }
}

struct Session<'a> {
    lab: &'a Lab,
    /// A scratch directory: `{dir}` in command lines.
    dir: &'a Path,
    phase: &'static str,
    /// Values of `{NAME}` in command lines.
    variables: Vec<(String, String)>,
    output: Surface,
    /// Steps that failed instead of succeeding, or the reverse.
    unexpected: Vec<String>,
}

impl<'a> Session<'a> {
    fn set(&mut self, name: &str, value: &str) {
        self.variables.insert(0, (format!("{{{name}}}"), value.to_owned()));
    }

    fn node(&self, number: usize) -> &'a Node {
        self.lab.node(number)
    }

    fn subject(&self, line: &str) -> String {
        format!("[{}] {line}", self.phase)
    }

    /// Notes an unexpected outcome and continues, so that one run reports all of them.
    fn expect(&mut self, is_expected: bool, line: &str, said: &Said) {
        if !is_expected {
            eprintln!("{}: {said:?}", self.subject(line));
            self.unexpected.push(self.subject(line));
        }
    }

    async fn execute(&self, node: &Node, line: &str) -> Said {
        let expanded =
            self.variables.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
        // Serves as a password and as the content of a file.
        nodes::run(node, &nodes::as_json(&expanded), "standard input\n").await
    }

    /// Runs a command, which must succeed; returns the first document that it printed.
    async fn ok_on(&mut self, node: &Node, line: &str) -> serde_json::Value {
        let said = self.execute(node, line).await;
        self.expect(said.code == Some(0), line, &said);
        self.output.add(&self.subject(line), output::items(&said));
        serde_json::Deserializer::from_str(&said.out)
            .into_iter()
            .next()
            .and_then(Result::ok)
            .unwrap_or_default()
    }

    /// Runs commands that must succeed.
    async fn ok(&mut self, node: usize, lines: &[&str]) {
        for line in lines {
            self.ok_on(self.node(node), line).await;
        }
    }

    /// Runs commands that must fail.
    async fn fails(&mut self, node: usize, lines: &[&str]) {
        for line in lines {
            let said = self.execute(self.node(node), line).await;
            self.expect(said.code != Some(0), line, &said);
            self.output.add(&self.subject(line), output::items(&said));
        }
    }

    /// Records the keys of a diagnostic command; its verdict, and so its exit code, depends on the host's load.
    fn add_diagnosis(&mut self, line: &str, said: &Said) {
        self.expect(matches!(said.code, Some(0 | 2)), line, said);
        let keys = output::items(said).into_iter().filter(|item| !item.starts_with("exit="));
        self.output.add(&self.subject(line), keys);
    }

    async fn form_cluster(&mut self) {
        self.phase = "stopped";
        self.fails(1, &["pvecm status", "pvecm nodes", "pvecm expected 1 --yes", "pvecm cfg ls", "qm list"])
            .await;
        self.ok(1, &["pvecm apiver"]).await;

        self.phase = "standalone";
        nodes::start(self.lab).await;
        until_prints(self.node(1), "pvecm -o json cfg status", "standalone").await;
        self.fails(1, &["pvecm status", "pvecm nodes", "pvecm create lab --votes x", "pvecm token create"])
            .await;
        self.fails(1, &["pvecm adopt", "ha-manager add vm:100"]).await;
        self.ok(1, &["pvecm cfg status", "pvecm create lab --dry-run", "pvecm create lab"]).await;

        self.phase = "join";
        self.fails(2, &["pvecm add 10.77.0.1 --token nonsense"]).await;
        self.set("token", &cli::token(self.node(1)).await);
        self.ok(2, &["pvecm add 10.77.0.1 --token {token} --dry-run", "pvecm add 10.77.0.1 --token {token}"])
            .await;
        self.fails(3, &["pvecm add 10.77.0.1 --token {token} --votes 1"]).await;
        self.join_with_a_warning(self.node(3), "pvecm add 10.77.0.1 --token {token}").await;
        self.lab.settled(&self.lab.all()).await;
        let token = self.ok_on(self.node(1), "pvecm token create --node hp4").await;
        self.set("id", token["token_id"].as_str().expect("a token has an id"));
        self.ok(1, &["pvecm token list", "pvecm token revoke {id}"]).await;
        self.fails(1, &["pvecm token revoke 0000000000000000", "pvecm create other"]).await;
    }

    /// A plain join warns only by chance, such as of clock skew on a loaded host. This one always warns, because its link is not
    /// a literal address: the resolver reads `10.77.3` as 10.77.0.3.
    async fn join_with_a_warning(&mut self, node: &Node, line: &str) {
        self.set("token", &cli::token(self.node(1)).await);
        let said = self.execute(node, &format!("{line} --link0 10.77.3")).await;
        self.expect(said.code == Some(0), line, &said);
        let warnings = output::items(&said).into_iter().filter(|item| item.starts_with(".warnings"));
        self.output.add(&self.subject(line), warnings);
    }

    async fn inspect_cluster(&mut self) {
        self.phase = "cluster";
        self.ok(
            1,
            &[
                "pvecm status",
                "pvecm status --at hp2",
                "pvecm nodes",
                "pvecm groups",
                "pvecm log",
                "pvecm link list",
                "pvecm link status",
                "pvecm link add hp1=10.77.1.1 hp2=10.77.1.2 hp3=10.77.1.3 --dry-run",
                "pvecm link set 0 hp1=10.77.1.1 hp2=10.77.1.2 hp3=10.77.1.3 --dry-run",
                "pvecm updatecerts",
                "pvecm adopt",
            ],
        )
        .await;
        self.fails(
            1,
            &[
                "pvecm status --at hp9",
                "pvecm link remove 0",
                "pvecm delnode hp9",
                "pvecm delnode hp1",
                "pvecm delnode hp2",
                "pvecm qdevice remove",
            ],
        )
        .await;
        // A stopped firewall guarantees a finding that names a node.
        self.execute(self.node(2), "pve-firewall stop").await;
        let doctor = self.execute(self.node(1), "pvecm doctor").await;
        self.execute(self.node(2), "pve-firewall start").await;
        self.add_diagnosis("pvecm doctor", &doctor);
        let line = "pvecm netcheck 10.77.0.1 10.77.0.2 --count 5 --interval 50ms";
        // Enough probes over a lossy link guarantee that the report has reasons.
        let drop = "add table ip lossy; add chain ip lossy input { type filter hook input priority 0; }; \
            add rule ip lossy input udp dport 4321 numgen random mod 5 == 0 drop";
        nodes::host(self.node(2).command("nft").arg(drop));
        let longer = line.replace("--count 5", "--count 80");
        let (netcheck, _) =
            tokio::join!(self.execute(self.node(1), &longer), self.execute(self.node(2), &longer));
        nodes::host(self.node(2).command("nft").arg("delete table ip lossy"));
        self.add_diagnosis(line, &netcheck);
    }

    async fn files(&mut self) {
        self.phase = "files";
        let first = self.ok_on(self.node(1), "pvecm cfg put -p notes/a").await;
        self.set("version", &first["version"].to_string());
        std::fs::write(self.dir.join("binary"), [0xff, 0]).expect("a file");
        self.ok(
            1,
            &[
                "pvecm cfg put notes/a {dir}/binary",
                "pvecm cfg get notes/a --linearizable",
                "pvecm cfg rollback notes/a {version}",
                "pvecm cfg get notes/a",
                "pvecm cfg get .members",
                "pvecm cfg diff notes/a",
                "pvecm cfg backup {dir}/tree.tar",
                "pvecm cfg export {dir}/config.db",
                "pvecm cfg mkdir notes/old",
                "pvecm cfg mv notes/a notes/old/a",
                "pvecm cfg history notes/old/a",
                "pvecm cfg ls --recursive",
                "pvecm cfg import {dir}/config.db --dry-run",
                "pvecm cfg restore {dir}/tree.tar --prefix notes --force",
                "pvecm cfg rm notes/old/a",
                "pvecm cfg watch notes --after {version} --timeout 2s",
                "pvecm cfg status",
            ],
        )
        .await;
        self.fails(
            1,
            &[
                "pvecm cfg get missing",
                "pvecm cfg put notes/a --expected-version 1",
                "pvecm cfg put notes/a/b",
                "pvecm cfg put notes/b {dir}/missing",
                "pvecm cfg put .members",
                "pvecm cfg put corosync.conf",
                "pvecm cfg mkdir notes",
                "pvecm cfg rm notes",
                "pvecm cfg mv notes notes/old/notes",
                "pvecm cfg rollback notes/a 1",
                "pvecm cfg restore {dir}/binary",
                "pvecm cfg import {dir}/binary",
                "pvecm cfg conflicts show 7",
            ],
        )
        .await;
    }

    async fn users(&mut self) {
        self.phase = "users";
        self.ok(
            1,
            &[
                "pvecm user add alice",
                "pvecm user passwd alice",
                "pvecm user role alice administrator",
                "pvecm user list",
                "pvecm user logout alice",
                "pvecm user remove alice",
                "pvecm web",
            ],
        )
        .await;
        self.fails(1, &["pvecm user remove nobody"]).await;
    }

    async fn firewall(&mut self) {
        self.phase = "firewall";
        let rules = "[OPTIONS]\nenable: 1\npolicy_in: ACCEPT\n[RULES]\nIN DROP -p tcp -dport 8080\n";
        cli::put(self.node(1), "firewall/cluster.fw", rules).await;
        until_prints(self.node(1), "pve-firewall status", "enabled/running").await;
        self.ok(
            1,
            &[
                "pve-firewall status",
                "pve-firewall compile",
                "pve-firewall localnet",
                "pve-firewall simulate --dport 8080",
                "pve-firewall stop",
                "pve-firewall start",
                "pve-firewall restart",
            ],
        )
        .await;
    }

    async fn virtual_machines(&mut self) {
        self.phase = "vm";
        nodes::share_storage(self.lab).await;
        self.ok(
            1,
            &[
                "qm create 100 --name web --memory 16 --vga none --kvm 0 --virtio0 local:0.01,format=qcow2",
                "qm resize 100 virtio0 +1M",
                "qm snapshot 100 first --description text",
                "qm snapshot 100 second",
                "qm listsnapshot 100",
                "qm rollback 100 first",
                "qm delsnapshot 100 second",
                "qm delsnapshot 100 first",
                "qm clone 100 101",
                "qm set 101 --lock backup",
            ],
        )
        .await;
        self.fails(
            1,
            &[
                "qm start 101",
                "qm create 100",
                "qm create 102 --virtio0 missing:1",
                "qm status 999",
                "qm set 100 --memory many",
                "qm set 100 --no-such-key 1",
                "qm set 100 --cores 2 --digest 0000000000000000000000000000000000000000",
                "qm rollback 100 missing",
                "qm suspend 100",
                "qm migrate 100 hp1",
                "qm migrate-cancel 100",
                "qmrestore {dir}/binary 102",
            ],
        )
        .await;
        self.ok(1, &["qm unlock 101", "qm destroy 101", "vzdump 100 --compress zstd --dumpdir {dir}"]).await;
        self.set("archive", &crate::state::archive_in(self.dir).to_string_lossy());
        self.ok(
            1,
            &[
                "qmrestore {archive} 101",
                "qm start 100",
                "qm set 100 --memory 32",
                "qm config 100",
                "qm config 100 --current",
                "qm status 100 --verbose",
                "qm list",
                "pvecm guests",
                "qm suspend 100",
                "qm resume 100",
                "qm reset 100",
                "qm monitor 100 info status",
                r#"qm monitor 100 --qmp {"execute":"query-status"}"#,
            ],
        )
        .await;
        self.fails(1, &["qm start 100", "qm destroy 100", "qm migrate 100 hp2", "qmrestore {archive} 100"])
            .await;
        self.ok(1, &["qm migrate 101 hp2", "qm migrate 100 hp2 --online", "qm migrations"]).await;
        self.ok(2, &["pvecm evacuate hp2 --dry-run", "pvecm evacuate hp2 --target hp1"]).await;
        self.ok(1, &["qm stop 100", "qm wait 100", "qm shutdown 100"]).await;
    }

    async fn containers(&mut self) {
        self.phase = "container";
        nodes::install_template(self.node(1));
        self.ok(
            1,
            &[
                "pct create 200 local:vztmpl/empty.tar.gz --rootfs local:0.016 --hostname box",
                "pct set 200 --memory 64",
                "pct config 200",
                "pct status 200 --verbose",
                "pct list",
                "pct unlock 200",
            ],
        )
        .await;
        self.fails(1, &["qm config 200", "pct status 999"]).await;
        self.ok(1, &["pct migrate 200 hp2"]).await;
        self.ok(2, &["pct destroy 200"]).await;
    }

    async fn high_availability(&mut self) {
        self.phase = "ha";
        self.ok(
            1,
            &[
                "ha-manager groupadd front --nodes hp1:2,hp2 --comment text",
                "ha-manager groupset front --nofailback 1",
                "ha-manager groupconfig",
                "ha-manager add vm:100 --group front --comment text",
                "ha-manager set vm:100 --max_restart 2",
                "ha-manager config",
            ],
        )
        .await;
        until_prints(self.node(1), "ha-manager status", "service vm:100 (hp1, started)").await;
        until_prints(self.node(1), "qm status 100", "running").await;
        self.ok(1, &["ha-manager status"]).await;
        self.fails(
            1,
            &[
                "ha-manager add vm:100",
                "ha-manager add nonsense",
                "ha-manager set vm:999 --state stopped",
                "ha-manager migrate vm:100 hp9",
                "ha-manager groupremove front",
                "qm destroy 100",
            ],
        )
        .await;
    }

    async fn remove_guests(&mut self) {
        self.phase = "cleanup";
        self.ok(
            1,
            &[
                "ha-manager set vm:100 --state ignored",
                "ha-manager remove vm:100",
                "ha-manager groupremove front",
            ],
        )
        .await;
    }

    async fn partition(&mut self) {
        self.phase = "partition";
        nodes::cut_off_third(self.lab).await;
        self.ok(1, &["pvecm status --layout legacy"]).await;
        self.fails(3, &["pvecm status", "pvecm cfg put notes/a", "qm create 102"]).await;
        self.ok(3, &["pvecm nodes", "pvecm expected 1 --dry-run", "pvecm expected 1 --yes"]).await;
        self.phase = "override";
        self.ok(3, &["pvecm status"]).await;
        let loser = nodes::diverge_and_heal(self.lab).await;
        for line in ["pvecm cfg conflicts", "pvecm cfg conflicts show 0", "pvecm cfg conflicts drop 0"] {
            self.ok_on(loser, line).await;
        }
    }

    async fn shrink_cluster(&mut self) {
        self.phase = "removal";
        self.ok(3, &["pvecm separate --dry-run --force"]).await;
        self.node(3).kill(None).await.expect("hp3 runs");
        self.lab.settled(&self.lab.all()[..2]).await;
        self.ok(1, &["pvecm delnode hp3 --dry-run", "pvecm delnode hp3"]).await;
    }
}
