//! What is written into a container once, when it is created from a template or cloned.

use quorate_formats::guest::{VmConfig, container::Interface};

use super::{Distribution, Files, RootFs, joined, with_block};

const DBUS_MACHINE_ID: &str = "/var/lib/dbus/machine-id";
/// The types of SSH host keys.
const KEY_TYPES: [&str; 3] = ["rsa", "ecdsa", "ed25519"];
/// Files that identify a machine, and that their programs generate again or do without.
const REGENERATED: [&str; 8] = [
    "/etc/ssh/ssh_host_dsa_key",
    "/etc/ssh/ssh_host_dsa_key.pub",
    "/var/lib/NetworkManager/secret_key",
    "/var/lib/dhcp/dhclient.leases",
    "/var/lib/dhcpcd/duid",
    "/var/lib/dhcpcd/secret",
    "/var/lib/systemd/random-seed",
    "/var/lib/wicked/duid.xml",
];

/// The credentials of a container's root user.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    /// A hash for crypt(3); `None` disables the password.
    pub password_hash: Option<String>,
    /// Lines that [`check_public_keys`] has returned.
    pub public_keys: Vec<String>,
}

/// The keys in the text of an `authorized_keys` file.
///
/// # Errors
/// The number of the first line that is no public key. The line is not quoted: it may be part of a private key.
pub fn check_public_keys(text: &str) -> Result<Vec<String>, String> {
    let is_key = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let is_pair = |pair: &[&str]| {
            ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| pair[0].starts_with(prefix))
                && pair[1].starts_with("AAAA")
                && data_encoding::BASE64.decode(pair[1].as_bytes()).is_ok()
        };
        words.windows(2).any(is_pair) && !line.contains(|letter: char| letter.is_control() && letter != '\t')
    };
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let checked = lines.map(|(number, line)| {
        if is_key(line) {
            Ok(line.to_owned())
        } else {
            Err(format!("line {number} is not an OpenSSH public key"))
        }
    });
    checked.collect()
}

/// Gives a new container its credentials and an [identity of its own](renew_identity).
///
/// # Errors
/// A file cannot be written, or the container cannot have the credentials.
pub fn at_creation(
    root: &mut dyn RootFs,
    config: &VmConfig,
    credentials: &Credentials,
    host_key: impl FnMut(&str) -> Result<(String, String), String>,
) -> Result<(), String> {
    let distribution = Distribution::detect(root);
    if !distribution.is_managed(config) {
        if credentials.password_hash.is_some() || !credentials.public_keys.is_empty() {
            return Err(
                "no password or SSH key can be written into an unmanaged or NixOS container".to_owned()
            );
        }
        return Ok(());
    }
    renew_identity(root, config, host_key)?;
    let mut files = Files(root);
    write_password(&mut files, credentials.password_hash.as_deref())?;
    if !credentials.public_keys.is_empty() {
        const PATH: &str = "/root/.ssh/authorized_keys";
        files.0.create_dir("/root", 0o700)?;
        files.0.create_dir("/root/.ssh", 0o700)?;
        let text = with_block(&files.read(PATH)?, &credentials.public_keys);
        files.write(PATH, &text, 0o600)?;
    }
    adjust_template(&mut files, &distribution)
}

/// Gives a new container or a clone an identity of its own. With that of its source, it could pose as that container, and would
/// get the same DHCP lease. `host_key` generates the private and the public SSH key of a type.
///
/// # Errors
/// A file cannot be written, or a key cannot be generated.
pub fn renew_identity(
    root: &mut dyn RootFs,
    config: &VmConfig,
    mut host_key: impl FnMut(&str) -> Result<(String, String), String>,
) -> Result<(), String> {
    let distribution = Distribution::detect(root);
    if !distribution.is_managed(config) {
        return Ok(());
    }
    let mut files = Files(root);
    if files.exists("/etc/machine-id") {
        // Without the file, systemd would ask questions on the console.
        files.write("/etc/machine-id", "", 0o444)?;
        if files.exists(DBUS_MACHINE_ID) {
            files.symlink(DBUS_MACHINE_ID, "/etc/machine-id")?;
        }
    } else {
        files.remove(DBUS_MACHINE_ID)?;
    }
    let leases = Interface::all(config).unwrap_or_default().into_iter().flat_map(|nic| {
        ["dhclient", "dhclient6"].map(|client| format!("/var/lib/dhcp/{client}.{}.leases", nic.name()))
    });
    // Only Alpine's service generates the missing keys of Dropbear.
    let dropbear = KEY_TYPES.iter().filter(|_| distribution.ostype == "alpine");
    let dropbear = dropbear.map(|kind| format!("/etc/dropbear/dropbear_{kind}_host_key"));
    for path in REGENERATED.map(str::to_owned).into_iter().chain(leases).chain(dropbear) {
        if files.exists(&path) {
            files.remove(&path)?;
        }
    }
    if files.exists("/etc/ssh") {
        for kind in KEY_TYPES {
            let path = format!("/etc/ssh/ssh_host_{kind}_key");
            if !files.is_protected(&path) {
                let (private, public) = host_key(kind)?;
                files.write(&path, &private, 0o600)?;
                files.write(&format!("{path}.pub"), &public, 0o644)?;
            }
        }
    }
    Ok(())
}

fn write_password(files: &mut Files<'_>, hash: Option<&str>) -> Result<(), String> {
    const PATH: &str = "/etc/shadow";
    let old = files.read(PATH)?;
    if !old.lines().any(|line| line.starts_with("root:")) {
        return hash.map_or(Ok(()), |_| Err(format!("cannot set the password: {PATH} has no line for root")));
    }
    let lines = old.lines().map(|line| match line.strip_prefix("root:") {
        Some(rest) => {
            // An empty date of the last change disables password aging.
            let rest = rest.splitn(3, ':').nth(2).unwrap_or(":::::");
            format!("root:{}::{rest}", hash.unwrap_or("*"))
        }
        None => line.to_owned(),
    });
    files.write(PATH, &joined(lines), 0o600)
}

fn adjust_template(files: &mut Files<'_>, distribution: &Distribution) -> Result<(), String> {
    // It configures eth0 for DHCP, and would take precedence.
    files.remove("/etc/netplan/10-lxc.yaml")?;
    // Ubuntu's template names the disk of its cloud image, which systemd would fail to remount.
    let (fstab, disk) = (files.read("/etc/fstab")?, "LABEL=cloudimg-rootfs");
    if fstab.contains(disk) {
        let others = fstab.lines().filter(|line| !line.trim_start().starts_with(disk)).map(str::to_owned);
        files.write("/etc/fstab", &joined(others), 0o644)?;
    }
    if files.exists("/etc/systemd/system") {
        // They fail in a container, and systemd would report it as degraded.
        for unit in ["sys-kernel-config.mount", "sys-kernel-debug.mount"] {
            files.symlink(&format!("/etc/systemd/system/{unit}"), "/dev/null")?;
        }
    }
    if distribution.ostype == "alpine" {
        let services =
            [("boot", "networking"), ("boot", "bootmisc"), ("boot", "hostname"), ("shutdown", "killprocs")];
        for (level, service) in services {
            let script = format!("/etc/init.d/{service}");
            if files.exists(&script) {
                files.symlink(&format!("/etc/runlevels/{level}/{service}"), &script)?;
            }
        }
    }
    let old = files.read("/etc/securetty")?;
    if old.is_empty() {
        return Ok(());
    }
    let terminals = (1..=6).flat_map(|number| [format!("lxc/tty{number}"), format!("pts/{number}")]);
    let missing =
        terminals.chain(["lxc/console".to_owned()]).filter(|name| !old.lines().any(|line| line == name));
    files.write("/etc/securetty", &joined(old.lines().map(str::to_owned).chain(missing)), 0o644)
}
