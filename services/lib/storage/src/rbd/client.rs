//! How this node reaches a Ceph pool: the client's configuration, and running `rbd` and `ceph` with it.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::{self, DirBuilder},
    io,
    net::Ipv6Addr,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::libc::{EDQUOT, EEXIST, ENOENT, ENOSPC, ETIMEDOUT};
use parking_lot::Mutex;
use quorate_formats::{guest::volume::Access, storage::Storage, syntax::text};
use serde_json::Value;

use crate::{
    Error, Host,
    tool::{Output, Tool},
};

/// Below the node's root: a private directory per storage. QEMU reads files, and `/etc/pve` need not be mounted.
const RUN_DIR: &str = "run/quorate/storage";
/// The configuration of a Ceph cluster on the nodes themselves, in the config store.
const OWN_CONF: &str = "ceph.conf";
/// Beside a storage's client configuration: the same with a write-back cache.
const WRITEBACK_CONF: &str = "writeback/ceph.conf";
/// How long a client without a key tries to connect.
const KEYLESS_DEADLINE: Duration = Duration::from_secs(10);
const PACKAGE: &str = "ceph-common";
/// Messages of `rbd` about the cluster or the pool, and not about an image.
const UNREACHABLE: [&str; 4] = [
    "couldn't connect to the cluster",
    "error opening pool",
    "error opening default pool",
    "rbd: namespace '",
];

/// The files of the config store that a storage needs: its client configuration and its keyring.
pub(crate) fn secret_paths(entry: &Storage) -> [String; 2] {
    let file = |extension: &str| format!("priv/ceph/{}.{extension}", entry.name);
    let is_external = entry.settings.contains_key("monhost");
    [if is_external { file("conf") } else { OWN_CONF.to_owned() }, file("keyring")]
}

/// Gives an RBD image librbd's write-back cache, and leaves other images as they are. It is for UEFI variables, which the
/// firmware rewrites a few bytes at a time. QEMU's driver has no option for it.
pub fn cache_small_writes(access: &mut Access) {
    if let Access::Rbd(options) = access
        && let Some(conf) = options.get_mut("conf")
    {
        *conf = Path::new(conf).with_file_name(WRITEBACK_CONF).to_string_lossy().into_owned();
    }
}

/// A pool, and the user as whom it is reached.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) storage: String,
    pub(super) pool: String,
    /// Empty for the default.
    pub(super) namespace: String,
    user: String,
    conf: PathBuf,
}

impl Client {
    /// Writes the client's configuration. Does not contact the cluster.
    pub(super) fn new(entry: &Storage, host: &Host) -> Result<Self, Error> {
        let unusable = |reason: String| Error::unusable(&entry.name, reason);
        let name = |key: &str, default: &str| {
            Ok::<_, Error>(name(entry, key).map_err(unusable)?.unwrap_or_else(|| default.to_owned()))
        };
        let (pool, namespace, user) =
            (name("pool", "rbd")?, name("namespace", "")?, name("username", "admin")?);
        let directory = host.root.join(RUN_DIR).join(&entry.name);
        if directory.to_string_lossy().contains([',', ';', '=', ' ', '\t', '$', '#', '"']) {
            let shown = directory.display();
            return Err(unusable(format!(
                "Ceph cannot read files in '{shown}'; choose a --root without blanks or ,;=$#\""
            )));
        }
        let [base, keyring] = secret_paths(entry).map(|path| host.secrets.get(&path).map(Vec::as_slice));
        // Ceph takes the cluster's name from that of the file.
        let (conf, keyring_path) = (directory.join("ceph.conf"), directory.join("keyring"));
        let text =
            configuration(entry, &user, base, keyring.map(|_| keyring_path.as_path())).map_err(unusable)?;
        publish(&keyring_path, keyring.unwrap_or_default()).map_err(Error::file(keyring_path))?;
        publish(&conf, text.as_bytes()).map_err(Error::file(&conf))?;
        let (cached, text) = (directory.join(WRITEBACK_CONF), text + "rbd_cache_policy = writeback\n");
        publish(&cached, text.as_bytes()).map_err(Error::file(&cached))?;
        Ok(Self { storage: entry.name.clone(), pool, namespace, user, conf })
    }

    /// `POOL[/NAMESPACE]`.
    pub(super) fn pool_spec(&self) -> String {
        format!("{}/{}", self.pool, self.namespace).trim_end_matches('/').to_owned()
    }

    /// `POOL/[NAMESPACE/]IMAGE[@SNAPSHOT]`.
    pub(super) fn spec(&self, image: &str, snapshot: Option<&str>) -> String {
        let at = if snapshot.is_some() { "@" } else { "" };
        format!("{}/{image}{at}{}", self.pool_spec(), snapshot.unwrap_or_default())
    }

    /// The file name by which QEMU's tools open an image.
    pub(super) fn file_name(&self, image: &str, snapshot: Option<&str>) -> PathBuf {
        let conf = self.conf.to_string_lossy().replace('\\', "\\\\").replace(':', "\\:").replace('@', "\\@");
        format!("rbd:{}:id={}:conf={conf}", self.spec(image, snapshot), self.user).into()
    }

    /// The options of QEMU's `rbd` driver.
    pub(super) fn options(&self, image: &str, snapshot: Option<&str>) -> BTreeMap<String, String> {
        let conf = self.conf.to_string_lossy();
        let options = [
            ("pool", self.pool.as_str()),
            ("namespace", &self.namespace),
            ("image", image),
            ("snapshot", snapshot.unwrap_or_default()),
            ("conf", &conf),
            ("user", &self.user),
        ];
        let given = options.into_iter().filter(|(_, value)| !value.is_empty());
        given.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// `rbd` with this subcommand.
    pub(super) fn rbd(&self, arguments: &[&'static str]) -> Tool {
        self.tool("rbd").args(arguments)
    }

    fn tool(&self, program: &'static str) -> Tool {
        Tool::new(&self.storage, program, PACKAGE).option("--conf", &self.conf).option("--id", &self.user)
    }

    /// Runs `rbd`, and returns its standard output.
    pub(super) fn run(&self, subject: impl Display, tool: Tool) -> Result<String, Error> {
        let output = tool.output()?;
        if output.status.success() { Ok(output.stdout) } else { Err(self.failure(subject, &output)) }
    }

    /// Runs `rbd` for its JSON output.
    pub(super) fn query(&self, subject: impl Display, tool: Tool) -> Result<Value, Error> {
        self.parse(&self.run(subject, tool.args(&["--format", "json"]))?)
    }

    /// Sends a read-only command to the monitors.
    pub(super) fn ask_monitors(&self, arguments: &[&'static str]) -> Result<Value, Error> {
        let output = self.tool("ceph").args(arguments).args(&["--format", "json"]).output()?;
        if !output.status.success() {
            return Err(Error::unusable(&self.storage, output.message()));
        }
        self.parse(&output.stdout)
    }

    /// Has Ceph reject the client with this address for so many seconds from now. An existing entry keeps its expiry.
    pub(super) fn blocklist(&self, subject: impl Display, address: &str, seconds: &str) -> Result<(), Error> {
        let output =
            self.tool("ceph").args(&["osd", "blocklist", "add"]).value(address).value(seconds).output()?;
        if output.status.success() { Ok(()) } else { Err(Error::failed(subject, output.message())) }
    }

    /// Removes an address from the blocklist, if it is there. Returns `false` if the user may not, as with only `profile rbd`.
    pub(super) fn unblocklist(&self, subject: impl Display, address: &str) -> Result<bool, Error> {
        /// `EACCES`, with which `ceph` exits.
        const DENIED: i32 = 13;
        let output = self.tool("ceph").args(&["osd", "blocklist", "rm"]).value(address).output()?;
        match output.status.code() {
            Some(0) => Ok(true),
            Some(DENIED) => Ok(false),
            _ => Err(Error::failed(subject, output.message())),
        }
    }

    pub(super) fn parse(&self, json: &str) -> Result<Value, Error> {
        let invalid =
            |error| Error::unusable(&self.storage, format!("invalid output of Ceph's tools: {error}"));
        serde_json::from_str(json).map_err(invalid)
    }

    /// The error of a failed `rbd`, whose exit status is an errno.
    pub(super) fn failure(&self, subject: impl Display, output: &Output) -> Error {
        if output.status.code() == Some(ETIMEDOUT) && !output.stderr.contains("handle_auth_bad_method") {
            return Error::TimedOut {
                storage: self.storage.clone(),
                program: "rbd",
                deadline: KEYLESS_DEADLINE,
            };
        }
        if UNREACHABLE.iter().any(|message| output.stderr.contains(message)) {
            let remedy = "check its monhost, pool, namespace, username and keyring";
            return Error::unusable(&self.storage, format!("{}; {remedy}", output.message()));
        }
        match output.status.code() {
            Some(ENOENT) => Error::Missing(subject.to_string()),
            Some(EEXIST) => Error::Exists(subject.to_string()),
            Some(ENOSPC | EDQUOT) => Error::Full { storage: self.storage.clone(), reason: output.message() },
            _ => Error::failed(subject, output.message()),
        }
    }
}

/// The value of a key that names a pool, a namespace or a user. It can contain no separator of Ceph's or QEMU's syntax.
pub(super) fn name(entry: &Storage, key: &str) -> Result<Option<String>, String> {
    if !entry.settings.contains_key(key) {
        return Ok(None);
    }
    let value = entry.required(key)?;
    let is_plain = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && !value.is_empty() && !value.starts_with('-') {
        return Ok(Some(value.to_owned()));
    }
    Err(format!("invalid '{key} {value}': expected letters, digits, '-', '_' or '.'"))
}

/// The administrator's configuration, followed by the user's own section, which takes precedence over the others.
fn configuration(
    entry: &Storage,
    user: &str,
    base: Option<&[u8]>,
    keyring: Option<&Path>,
) -> Result<String, String> {
    let mut text = format!("{}\n[client.{user}]\n", String::from_utf8_lossy(base.unwrap_or_default()));
    let is_external = entry.settings.contains_key("monhost");
    if is_external {
        text += &format!("mon_host = {}\n", monitors(entry.required("monhost")?)?);
    } else if base.is_none() {
        // Ceph would search DNS for monitors.
        return Err(format!("it has no 'monhost', and /etc/pve/{OWN_CONF} does not exist"));
    }
    match keyring {
        Some(path) => text += &format!("keyring = \"{}\"\nauth_client_required = cephx\n", path.display()),
        // If the cluster wants a key, the client would retry for minutes and look like one whose cluster is down.
        None if is_external => {
            text += &format!(
                "auth_client_required = none\nclient_mount_timeout = {}\n",
                KEYLESS_DEADLINE.as_secs()
            );
        }
        None => {}
    }
    Ok(text)
}

/// The value of `mon_host` for a list of hosts with optional ports.
fn monitors(list: &str) -> Result<String, String> {
    let is_host =
        |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:[]/".contains(&byte));
    let bracket =
        |host: &str| if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
    let hosts: Vec<&str> = text::list(list).collect();
    if hosts.is_empty() || !hosts.iter().copied().all(is_host) {
        return Err(format!("invalid 'monhost {list}': expected a list of HOST or HOST:PORT"));
    }
    Ok(hosts.into_iter().map(bracket).collect::<Vec<_>>().join(","))
}

/// Replaces a file if its content differs, so that a concurrent reader sees all of it.
fn publish(path: &Path, content: &[u8]) -> io::Result<()> {
    static WRITER: Mutex<()> = Mutex::new(());
    if fs::read(path).is_ok_and(|present| present == content) {
        return Ok(());
    }
    let _turn = WRITER.lock();
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    let temporary = path.with_extension("new");
    fs::write(&temporary, content)?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_formats::storage::StorageConfig;

    use super::*;

    fn entry(settings: &str) -> Storage {
        StorageConfig::parse(format!("rbd: s\n{settings}").as_bytes()).unwrap().get("s").unwrap().clone()
    }

    #[test]
    fn monitors_come_from_the_storage_or_from_the_cluster() {
        let external = configuration(&entry("\tmonhost a.example:3300; fd00::1\n"), "u", None, None);
        assert_eq!(
            external.unwrap(),
            "\n[client.u]\nmon_host = a.example:3300,[fd00::1]\nauth_client_required = none\nclient_mount_timeout = 10\n"
        );
        assert_eq!(
            configuration(&entry(""), "u", Some(b"[global]"), None).unwrap(),
            "[global]\n[client.u]\n"
        );
        assert!(configuration(&entry(""), "u", None, None).unwrap_err().contains("no 'monhost'"));
    }

    #[test]
    fn a_name_holds_no_separator() {
        for pool in ["a/b", "a@b", "a:conf=/x", "--force", "a b"] {
            assert!(name(&entry(&format!("\tpool {pool}\n")), "pool").is_err(), "{pool}");
        }
    }

    proptest! {
        #[test]
        fn no_monitor_list_adds_a_setting(list in "[a-c0-2:.,; =#$\\[\\]\\\\\n\"]{0,12}") {
            if let Ok(value) = monitors(&list) {
                prop_assert!(!value.is_empty() && !value.contains(['\n', '#', ';', '=', '$', '\\', '"']));
            }
        }
    }
}
