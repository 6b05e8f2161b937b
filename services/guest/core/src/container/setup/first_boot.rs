//! What is written into a container once, when it is created from a template.

use quorate_formats::guest::VmConfig;

use super::{Distribution, Files, RootFs, joined, with_block};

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

/// Gives a new container its credentials and an identity of its own. `host_key` generates the private and the public SSH key of a
/// type.
///
/// # Errors
/// A file cannot be written, or the container cannot have the credentials.
pub fn at_creation(
    root: &mut dyn RootFs,
    config: &VmConfig,
    credentials: &Credentials,
    mut host_key: impl FnMut(&str) -> Result<(String, String), String>,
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
    reset_machine_id(root, config)?;
    let mut files = Files(root);
    write_password(&mut files, credentials.password_hash.as_deref())?;
    if !credentials.public_keys.is_empty() {
        const PATH: &str = "/root/.ssh/authorized_keys";
        files.0.create_dir("/root", 0o700)?;
        files.0.create_dir("/root/.ssh", 0o700)?;
        let text = with_block(&files.read(PATH)?, &credentials.public_keys);
        files.write(PATH, &text, 0o600)?;
    }
    if files.exists("/etc/ssh") {
        // Every container of a template would otherwise have the same keys.
        for path in ["/etc/ssh/ssh_host_dsa_key", "/etc/ssh/ssh_host_dsa_key.pub"] {
            files.remove(path)?;
        }
        for kind in ["rsa", "ecdsa", "ed25519"] {
            let (private, public) = host_key(kind)?;
            files.write(&format!("/etc/ssh/ssh_host_{kind}_key"), &private, 0o600)?;
            files.write(&format!("/etc/ssh/ssh_host_{kind}_key.pub"), &public, 0o644)?;
        }
    }
    adjust_template(&mut files, &distribution)
}

/// Makes the container generate a machine ID at its next boot. Two with the same ID would get the same DHCP lease.
///
/// # Errors
/// A file cannot be written.
pub fn reset_machine_id(root: &mut dyn RootFs, config: &VmConfig) -> Result<(), String> {
    if !Distribution::detect(root).is_managed(config) || !root.exists("/etc/machine-id") {
        return Ok(());
    }
    let mut files = Files(root);
    // Without the file, systemd would ask questions on the console.
    files.write("/etc/machine-id", "", 0o444)?;
    if files.exists("/var/lib/dbus/machine-id") {
        files.symlink("/var/lib/dbus/machine-id", "/etc/machine-id")?;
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
