//! The ACME server pebble and its DNS server, on the client host of a playground, which has no route to any other network.

use std::{fs, net::IpAddr, path::PathBuf, process::Stdio};

use cluster_tests::{floating, wait};
use playground::Playground;
use serde_json::json;
use tokio::process::{Child, Command};

/// Port of the server whose certificates last 90 days.
pub(super) const LONG: u16 = 14000;
/// Port of the server whose certificates last 12 s. It requires an external account binding.
pub(super) const SHORT: u16 = 14002;
/// The HMAC key for the key ID `lab`.
pub(super) const EAB_KEY: &str = "0123456789abcdefghij0123456789abcdefghij-_-_";
/// The nodes' trust store, below each root.
pub(super) const TRUST: &str = "acme-trust.pem";

/// The servers, which are killed on drop.
pub(super) struct Pebble {
    playground: Playground,
    pub(super) address: IpAddr,
    processes: Vec<Child>,
}

impl Pebble {
    pub(super) async fn start(playground: &Playground) -> Self {
        floating::connect(playground);
        floating::output(playground.client_command("ip").args(["link", "set", "lo", "up"]));
        let address = floating::host(playground, 200)[0];
        let mut this = Self { playground: playground.clone(), address, processes: Vec::new() };
        let tls = rcgen::generate_simple_self_signed([address.to_string()]).unwrap();
        fs::write(this.file("pebble.key"), tls.signing_key.serialize_pem()).unwrap();
        let stores = playground.nodes().iter().map(|node| node.root().as_path().join(TRUST));
        stores.chain([this.file("pebble.pem")]).for_each(|path| fs::write(path, tls.cert.pem()).unwrap());
        this.spawn("pebble-challtestsrv", &["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]);
        let mut roots = String::new();
        for (port, seconds) in [(LONG, 90 * 86_400), (SHORT, 12)] {
            let config = json!({ "pebble": {
                "listenAddress": format!("{address}:{port}"),
                "managementListenAddress": format!("{address}:{}", port + 1),
                "certificate": "pebble.pem",
                "privateKey": "pebble.key",
                "httpPort": 80,
                "certificateValidityPeriod": seconds,
                "externalAccountBindingRequired": port == SHORT,
                "externalAccountMACKeys": { "lab": EAB_KEY },
            }});
            fs::write(this.file("pebble.json"), config.to_string()).unwrap();
            this.spawn("pebble", &["-config=pebble.json", "-dnsserver=127.0.0.1:8053"]);
            let url = format!("https://{address}:{}/roots/0", port + 1);
            roots +=
                &wait::until("pebble", async || this.curl(&["--cacert", "pebble.pem", &url]).await).await;
        }
        fs::write(this.file("roots.pem"), roots).unwrap();
        this
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.playground.dir().join(name)
    }

    pub(super) fn directory(&self, port: u16) -> String {
        format!("https://{}:{port}/dir", self.address)
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::from(self.playground.client_command(program));
        command.args(arguments).current_dir(self.playground.dir()).kill_on_drop(true);
        command.env("no_proxy", "*").env("NO_PROXY", "*");
        command
    }

    fn spawn(&mut self, program: &str, arguments: &[&str]) {
        let mut command = self.command(program, arguments);
        command.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_WFE_NONCEREJECT", "0"),
            ("PEBBLE_AUTHZREUSE", "0"),
        ]);
        self.processes.push(command.stdout(Stdio::null()).spawn().unwrap());
    }

    pub(super) async fn curl(&self, arguments: &[&str]) -> Result<String, String> {
        let output =
            self.command("curl", arguments).args(["-sS", "--max-time", "10"]).output().await.unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Adds an A record. Other names resolve to the client host's loopback address.
    pub(super) async fn resolve(&self, name: &str, address: IpAddr) {
        let body = json!({ "host": name, "addresses": [address] }).to_string();
        wait::until("DNS", async || self.curl(&["-f", "-d", &body, "http://127.0.0.1:8055/add-a"]).await)
            .await;
    }

    /// Waits until a client that trusts only pebble accepts the gateway at `address` as `name`.
    pub(super) async fn verify(&self, name: &str, address: IpAddr) {
        let (resolve, url) = (format!("{name}:8006:{address}"), format!("https://{name}:8006/"));
        wait::until(&url, async || self.curl(&["--cacert", "roots.pem", "--resolve", &resolve, &url]).await)
            .await;
    }
}
