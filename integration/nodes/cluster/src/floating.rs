//! The floating address from outside: a client on its own host, and a monitor of the nodes' kernels.
//!
//! The playground must be in netns mode. The client is curl: it verifies each certificate against the cluster's CA, and logs in once.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    mem::{replace, take},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::PathBuf,
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, setns};
use playground::{Node, Playground};
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{cli, wait};

/// The DNS name that [`Client::set_up`] configures.
pub const NAME: &str = "pve.lab.test";
const PASSWORD: &str = "correct horse";
/// A gap between answers that no takeover and no timeout of a call explains.
const OUTAGE: Duration = Duration::from_secs(30);
/// curl's exit statuses for a connection that could not be made, timed out or broke.
const NO_ANSWER: [i32; 9] = [7, 16, 18, 28, 35, 52, 55, 56, 92];

/// Host `number` in the nodes' first network.
#[must_use]
pub fn host(playground: &Playground, number: u8) -> [IpAddr; 2] {
    let IpAddr::V4(first) = playground.nodes()[0].address() else {
        panic!("the playground's nodes have IPv4 addresses")
    };
    let [a, b, c, _] = first.octets();
    [Ipv4Addr::new(a, b, c, number).into(), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number.into()).into()]
}

/// Runs a command, which must succeed, and returns its output.
pub fn output(command: &mut Command) -> String {
    let output = command.output().expect("the program is installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Gives each node an IPv6 address, and adds the client's host as number 200.
pub fn connect(playground: &Playground) {
    playground.add_client(&format!("{}/24", host(playground, 200)[0])).expect("a client host");
    let nodes = (1..).zip(playground.nodes()).map(|(number, node)| (number, node.command("ip")));
    for (number, mut ip) in nodes.chain([(200, playground.client_command("ip"))]) {
        output(ip.args([
            "address",
            "add",
            &format!("{}/64", host(playground, number)[1]),
            "dev",
            "eth0",
            "nodad",
        ]));
    }
}

/// A client of the floating address.
#[derive(Clone)]
pub struct Client {
    playground: Playground,
    ca: PathBuf,
    /// The headers of its login.
    login: Vec<String>,
    /// The floating IPv4 and IPv6 address: host number 100.
    pub addresses: [IpAddr; 2],
}

impl Client {
    /// After [`connect`]: sets the floating address on the cluster of the first node, and logs in through it as an administrator.
    pub async fn set_up(playground: &Playground) -> Self {
        let (node, addresses) = (&playground.nodes()[0], host(playground, 100));
        let (ipv4, ipv6) = (format!("{}/24", addresses[0]), format!("{}/64", addresses[1]));
        cli::done(node, &["floating-address", "set", &ipv4, &ipv6, "--dns-name", NAME]).await;
        let added = cli::pipe(node, PASSWORD, &["user", "add", "floating", "--role", "administrator"]).await;
        assert_eq!(added.code, Some(0), "{}", added.err);
        let ca = playground.dir().join("client-ca.pem");
        fs::write(&ca, cli::done(node, &["cfg", "get", "pve-root-ca.pem"]).await)
            .expect("a writable directory");
        let mut client = Self { playground: playground.clone(), ca, login: Vec::new(), addresses };
        let form = ["-d", "username=floating@pve", "--data-urlencode", &format!("password={PASSWORD}")];
        let login =
            wait::until("a login", async || client.call(addresses[0], "access/ticket", &form).await).await;
        let text = |key: &str| login[key].as_str().expect("a login has this field").to_owned();
        client.login = vec![
            format!("Cookie: PVEAuthCookie={}", text("ticket")),
            format!("CSRFPreventionToken: {}", text("CSRFPreventionToken")),
        ];
        client
    }

    /// Calls the REST API, with further `options` of curl, and returns the response's data.
    ///
    /// # Errors
    /// If there is no response, or a server error. A rejected certificate or login panics.
    pub async fn call(&self, address: IpAddr, path: &str, options: &[&str]) -> Result<Value, String> {
        self.call_host(&SocketAddr::new(address, 8006).to_string(), path, options).await
    }

    /// [`Client::call`] with any `host:port`.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn call_host(&self, host: &str, path: &str, options: &[&str]) -> Result<Value, String> {
        let mut curl = tokio::process::Command::from(self.playground.client_command("curl"));
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "--connect-timeout",
            "1",
            "--max-time",
            "10",
            "-w",
            "\n%{http_code}",
            "--cacert",
        ]);
        curl.arg(&self.ca).args(self.login.iter().flat_map(|header| ["-H", header.as_str()])).args(options);
        let output = curl.arg(format!("https://{host}/api2/json/{path}")).kill_on_drop(true).output().await;
        let output = output.expect("curl is installed");
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        if output.status.code().is_some_and(|code| NO_ANSWER.contains(&code)) {
            return Err(err.into_owned());
        }
        match out.rsplit_once('\n').filter(|_| output.status.success()) {
            Some((body, "200")) => Ok(serde_json::from_str::<Value>(body).expect("JSON")["data"].take()),
            Some((_, status)) if status.starts_with('5') => Err(out.into_owned()),
            _ => panic!("{host}/{path}: {out} {err}"),
        }
    }

    /// The name of the node that answers on `address`.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn answering(&self, address: IpAddr) -> Result<String, String> {
        let status = self.call(address, "cluster/status", &[]).await?;
        let local = status.as_array().into_iter().flatten().find(|entry| entry["local"] == 1);
        local.and_then(|entry| entry["name"].as_str()).map(str::to_owned).ok_or_else(|| status.to_string())
    }

    /// Waits until one node other than `except` answers on both addresses.
    pub async fn holder(&self, except: Option<&Node>) -> &Node {
        let name = wait::until("a new holder", async || {
            let names = [self.answering(self.addresses[0]).await?, self.answering(self.addresses[1]).await?];
            let is_new = names[0] == names[1] && except.is_none_or(|except| except.name() != names[0]);
            if is_new { Ok(names[0].clone()) } else { Err(format!("{names:?}")) }
        })
        .await;
        self.playground.node(&name).expect("a node of the playground")
    }

    /// Calls both addresses in turn, four times a second, until [`Calling::finish`].
    #[must_use]
    pub fn keep_calling(&self) -> Calling {
        let (client, stop) = (self.clone(), CancellationToken::new());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let (mut calls, mut last, mut failures) = (Calls::default(), Instant::now(), Vec::new());
            for address in client.addresses.into_iter().cycle().take_while(|_| !stopped.is_cancelled()) {
                match client.answering(address).await {
                    Ok(node) => {
                        calls.answered += 1;
                        calls.nodes.insert(node);
                        let gap = (replace(&mut last, Instant::now()).elapsed(), take(&mut failures));
                        calls.longest_gap = calls.longest_gap.max(gap);
                    }
                    Err(failure) => failures.push(failure),
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            calls.longest_gap = calls.longest_gap.max((last.elapsed(), failures));
            calls
        });
        Calling { stop, task }
    }
}

/// A running [`Client::keep_calling`].
pub struct Calling {
    stop: CancellationToken,
    task: JoinHandle<Calls>,
}

/// The results of the calls.
#[derive(Debug, Default)]
pub struct Calls {
    /// How many were answered.
    pub answered: u32,
    /// The nodes that answered.
    pub nodes: BTreeSet<String>,
    /// The longest time between two answers, and the errors of the calls in between.
    pub longest_gap: (Duration, Vec<String>),
}

impl Calling {
    /// Stops calling. Panics if a certificate or the login was ever rejected, or if the address was not taken over.
    pub async fn finish(self) -> Calls {
        self.stop.cancel();
        let calls = self.task.await.expect("every certificate and the login were valid");
        assert!(calls.answered > 0 && calls.longest_gap.0 < OUTAGE, "{calls:?}");
        calls
    }
}

/// Checks every 10 ms which nodes' kernels have the floating address. It stops when it is dropped.
pub struct Monitor(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// The holders, by index, from each change on.
    changes: Vec<(Instant, Vec<usize>)>,
    overlaps: Vec<Vec<usize>>,
}

impl Monitor {
    /// Starts a thread that enters each node's network namespace in turn.
    #[must_use]
    pub fn start(playground: &Playground) -> Self {
        let namespaces: Vec<File> =
            playground.namespaces().iter().map(|path| File::open(path).expect("a namespace")).collect();
        let (addresses, seen) = (host(playground, 100), Arc::new(Mutex::new(Seen::default())));
        let weak = Arc::downgrade(&seen);
        thread::spawn(move || {
            let has = |node: &usize| {
                setns(&namespaces[*node], CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
                addresses.iter().any(|address| UdpSocket::bind((*address, 0)).is_ok())
            };
            while let Some(seen) = weak.upgrade() {
                let mut holders: Vec<usize> = (0..namespaces.len()).filter(has).collect();
                // The address may have moved between two looks.
                holders.retain(has);
                let mut seen = seen.lock().expect("nobody panics with the lock");
                if seen.changes.last().is_none_or(|(_, last)| *last != holders) {
                    if holders.len() > 1 {
                        seen.overlaps.push(holders.clone());
                    }
                    seen.changes.push((Instant::now(), holders));
                }
                drop(seen);
                #[expect(clippy::disallowed_methods, reason = "the interval of a sampler")]
                thread::sleep(Duration::from_millis(10));
            }
        });
        Self(seen)
    }

    /// The changes since `start`: after which time, and the indexes of the nodes that had an address from then on.
    #[must_use]
    pub fn changes_since(&self, start: Instant) -> Vec<(Duration, Vec<usize>)> {
        let seen = self.0.lock().expect("nobody panics with the lock");
        seen.changes
            .iter()
            .filter_map(|(at, holders)| Some((at.checked_duration_since(start)?, holders.clone())))
            .collect()
    }

    /// The indexes of the nodes that have an address now.
    #[must_use]
    pub fn holders(&self) -> Vec<usize> {
        let seen = self.0.lock().expect("nobody panics with the lock");
        seen.changes.last().map(|(_, holders)| holders.clone()).unwrap_or_default()
    }

    /// Panics if two nodes ever had the address, or none ever did.
    pub fn assert_never_two(&self) {
        let seen = self.0.lock().expect("nobody panics with the lock");
        assert!(seen.overlaps.is_empty(), "these nodes had the address together: {:?}", seen.overlaps);
        assert!(seen.changes.iter().any(|(_, holders)| !holders.is_empty()), "no node ever had the address");
    }
}
