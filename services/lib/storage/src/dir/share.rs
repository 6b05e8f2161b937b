//! Mounting the share of an `nfs` or `cifs` storage. Sources: nfs(5) and mount.cifs(8).
//!
//! A share that the administrator mounts is left alone, whatever its source: one server has many names. Shares are never
//! unmounted, since guests may have files open on them.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    net::Ipv6Addr,
    path::{Path, PathBuf},
};

use quorate_formats::storage::{Storage, StorageKind};

use super::{
    files,
    location::{Location, Mount},
    mount::mount_of,
};
use crate::{Error, Host, tool::Tool};

/// Below the node's root: a file per mount point, with the source that was mounted there. It is also the lock for mounting.
const RECORDS: &str = "run/quorate/storage/.mounts";
/// The values of `smbversion`.
const SMB_VERSIONS: [&str; 6] = ["default", "2.0", "2.1", "3", "3.0", "3.11"];

/// The file of the config store with the line `password=...`.
pub(crate) fn password_path(entry: &Storage) -> String {
    format!("priv/storage/{}.pw", entry.name)
}

/// Mounts a storage's share, if `storage.cfg` names one and it is not mounted.
pub(super) fn ensure_mounted(entry: &Storage, location: &Location, host: &Host) -> Result<(), Error> {
    let Some(source) = source(entry) else { return Ok(()) };
    let unusable = |reason: String| Error::unusable(&entry.name, reason);
    let directory = host.root.join(&location.path);
    let is_mounted = || is_mounted(&source, &directory, location, &host.root).map_err(unusable);
    if is_mounted()? {
        return Ok(());
    }
    check_vacant(&directory, location, &host.root).map_err(unusable)?;
    let (tool, mut options) = mount_tool(entry, host).map_err(unusable)?;
    options.extend(entry.settings.get("options").filter(|own| !own.is_empty()).cloned());
    if entry.kind() == StorageKind::Nfs {
        // With `bg`, the tool reports success and keeps trying.
        options.push("fg".to_owned());
    }
    fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
    let point = directory.canonicalize().map_err(Error::file(&directory))?;
    let path = record_path(&host.root, &point);
    let mut record = lock(&path).map_err(Error::file(&path))?;
    // Another thread may have been faster.
    if is_mounted()? {
        return Ok(());
    }
    record.set_len(0).and_then(|()| record.write_all(source.as_bytes())).map_err(Error::file(path))?;
    let output = tool.value(&source).value(&point).option("-o", options.join(",")).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(unusable(format!("it is offline: {source} is not mounted: {}", output.message())))
}

/// `SERVER:EXPORT` or `//SERVER/SHARE[SUBDIR]`; `None` if the storage does not say what to mount.
fn source(entry: &Storage) -> Option<String> {
    let server = entry.settings.get("server")?;
    let server = if server.parse::<Ipv6Addr>().is_ok() { format!("[{server}]") } else { server.clone() };
    match entry.kind() {
        StorageKind::Nfs => Some(format!("{server}:{}", entry.settings.get("export")?)),
        StorageKind::Cifs => {
            let subdir = entry.settings.get("subdir").map_or("", |subdir| subdir.trim_matches('/'));
            let source = format!("//{server}/{}/{subdir}", entry.settings.get("share")?);
            Some(source.trim_end_matches('/').to_owned())
        }
        _ => None,
    }
}

/// Whether the directory is on this share, or on one of its type that the administrator has mounted.
fn is_mounted(source: &str, directory: &Path, location: &Location, root: &Path) -> Result<bool, String> {
    let Some((canonical, mount)) = mount_of(directory)? else { return Ok(false) };
    let is_mount_point = mount.point == canonical;
    let is_from = |source: &str| mount.source.trim_end_matches('/') == source.trim_end_matches('/');
    let is_ours = || fs::read_to_string(record_path(root, &mount.point)).is_ok_and(|record| is_from(&record));
    if location.file_systems.contains(&mount.file_system.as_str())
        && (is_mount_point && is_from(source) || !is_ours())
    {
        return Ok(true);
    }
    if !is_mount_point {
        return Ok(false);
    }
    let (found, kind, point) = (&mount.source, &mount.file_system, canonical.display());
    Err(format!("it is offline: {found} ({kind}) is mounted at {point} in place of {source}; unmount it"))
}

/// Rejects a mount point that is the administrator's, or that holds disks.
fn check_vacant(directory: &Path, location: &Location, root: &Path) -> Result<(), String> {
    let (path, shown) = (Path::new("/").join(&location.path), directory.display());
    let fstab = match fs::read(root.join("etc/fstab")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|error| format!("it is offline: cannot read /etc/fstab: {error}"))?,
    };
    let is_share = |mount: &Mount| location.file_systems.contains(&mount.file_system.as_str());
    let listed = Mount::containing(&String::from_utf8_lossy(&fstab), &path);
    if listed.is_some_and(|mount| mount.point == path || is_share(&mount)) {
        return Err(format!(
            "it is offline: its share is not mounted at {shown}; mount it, or remove it from /etc/fstab to have it mounted for you"
        ));
    }
    // Release 0.1.0 wrote into the mount point while the share was not mounted.
    let images = directory.join("images");
    let list = |path: &Path| {
        files::names(path).map_err(|error| {
            let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            format!("it is offline: its share is not mounted, because {} may hold disks and cannot be listed: {cause}", path.display())
        })
    };
    for folder in list(&images)? {
        if !list(&images.join(&folder))?.is_empty() {
            return Err(format!(
                "it is offline: its share is not mounted, because that would hide the disks in {shown}/images/{folder}; move them away"
            ));
        }
    }
    Ok(())
}

/// The mount helper, and the options that precede the storage's own. `mount -t` would not name a missing helper.
fn mount_tool(entry: &Storage, host: &Host) -> Result<(Tool, Vec<String>), String> {
    let is_host = |one: char| one.is_ascii_alphanumeric() || "-_.:[]".contains(one);
    let server = entry.required("server")?;
    if server.is_empty() || !server.chars().all(is_host) {
        return Err(format!("invalid 'server {server}': expected a host name or an IP address"));
    }
    if entry.kind() == StorageKind::Nfs {
        let export = entry.required("export")?;
        if !export.starts_with('/') {
            return Err(format!("invalid 'export {export}': expected an absolute path"));
        }
        // By default, the tool retries for two minutes.
        return Ok((Tool::new(&entry.name, "mount.nfs", "nfs-common"), vec!["retry=0".to_owned()]));
    }
    let (options, password) = cifs_options(entry, host.secrets.get(&password_path(entry)))?;
    // Unlike the command line, the environment is hidden from other users.
    let tool = Tool::new(&entry.name, "mount.cifs", "cifs-utils").env("PASSWD", password);
    Ok((tool, options))
}

/// The mount options and the password of a `cifs` storage.
fn cifs_options(entry: &Storage, secret: Option<&Vec<u8>>) -> Result<(Vec<String>, String), String> {
    entry.required("share")?;
    for key in ["share", "subdir", "username", "domain"] {
        // A comma would begin another option.
        if let Some(value) = entry.settings.get(key).filter(|value| value.contains(',')) {
            return Err(format!("invalid '{key} {value}': it must not contain a comma"));
        }
    }
    // A soft mount discards cached writes when its server is unreachable for about half a minute.
    let has_disks = entry.content().iter().any(|content| matches!(*content, "images" | "rootdir"));
    // Mounts of one share otherwise use one connection, with the setting of the first.
    let recovery = if has_disks { "hard,nosharesock" } else { "soft" };
    // SMB's byte-range locks are mandatory, so QEMU's image locks would make the start of a disk read-only.
    let mut options = vec![recovery.to_owned(), "nobrl".to_owned()];
    match entry.settings.get("smbversion").map(String::as_str) {
        None | Some("default") => {}
        Some(version) if SMB_VERSIONS.contains(&version) => options.push(format!("vers={version}")),
        Some(other) => {
            return Err(format!("invalid 'smbversion {other}': expected {}", SMB_VERSIONS.join(", ")));
        }
    }
    let named = |key: &str| Some(format!("{key}={}", entry.settings.get(key)?));
    options.extend(["username", "domain"].into_iter().filter_map(named));
    let own = entry.settings.get("options").map_or("", String::as_str);
    if own.split(',').any(|option| option.starts_with("sec=krb5") || option.starts_with("credentials=")) {
        return Ok((options, String::new()));
    }
    let file = password_path(entry);
    let password = match (secret.map(|secret| String::from_utf8_lossy(secret)), named("username")) {
        (None, None) => {
            options.extend(["guest", "username=guest"].map(str::to_owned));
            String::new()
        }
        (Some(text), Some(_)) => {
            let password = text.lines().find_map(|line| line.strip_prefix("password="));
            password.ok_or_else(|| format!("{file} has no line 'password=...'"))?.to_owned()
        }
        (None, Some(_)) => {
            return Err(format!("it has a 'username', but {file} is missing; set its password"));
        }
        (Some(_), None) => return Err(format!("it has a password in {file}, but no 'username'")),
    };
    Ok((options, password))
}

fn record_path(root: &Path, point: &Path) -> PathBuf {
    root.join(RECORDS).join(point.to_string_lossy().replace('%', "%%").replace('/', "%-"))
}

fn lock(path: &Path) -> std::io::Result<File> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = File::options().append(true).create(true).open(path)?;
    file.lock()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;

    fn entry(text: &str) -> Storage {
        StorageConfig::parse(text.as_bytes()).unwrap().get("s").unwrap().clone()
    }

    #[test]
    fn a_source_needs_a_server_and_what_it_offers() {
        for (text, expected) in [
            ("nfs: s\n\tserver fd00::1\n\texport /vm\n", Some("[fd00::1]:/vm")),
            ("cifs: s\n\tserver nas\n\tshare vm\n", Some("//nas/vm")),
            ("cifs: s\n\tserver nas\n\tshare vm\n\tsubdir /a/b/\n", Some("//nas/vm/a/b")),
            ("nfs: s\n\tserver nas\n", None),
            ("glusterfs: s\n\tserver nas\n\tvolume vm\n", None),
        ] {
            assert_eq!(source(&entry(text)).as_deref(), expected);
        }
    }

    #[test]
    fn names_and_passwords_never_become_mount_options() {
        let of = |settings: &str, secret: Option<&str>| {
            let entry = entry(&format!("cifs: s\n\tserver nas\n\tshare vm\n{settings}"));
            let found = cifs_options(&entry, secret.map(Vec::from).as_ref());
            found.map(|(options, password)| format!("{} {password}", options[2..].join(",")))
        };
        assert_eq!(of("", None).unwrap(), "guest,username=guest ");
        assert_eq!(
            of("\tusername u\n\tdomain d\n\tsmbversion 3.11\n", Some("password=a,b c\n")).unwrap(),
            "vers=3.11,username=u,domain=d a,b c"
        );
        assert_eq!(of("\tusername u\n\toptions sec=krb5i\n", None).unwrap(), "username=u ");
        for (settings, secret, reason) in [
            ("\tusername u,uid=5\n", Some("password=a"), "must not contain a comma"),
            ("\tsmbversion 1.0\n", None, "invalid 'smbversion 1.0'"),
            ("\tusername u\n", None, "priv/storage/s.pw is missing"),
            ("\tusername u\n", Some("a"), "no line 'password=...'"),
            ("", Some("password=a"), "no 'username'"),
        ] {
            assert!(of(settings, secret).unwrap_err().contains(reason), "{settings}");
        }
    }

    #[test]
    fn a_mount_point_in_fstab_or_with_disks_is_left_alone() {
        let root = tempfile::tempdir().unwrap();
        let location = Location::of(&entry("nfs: s\n")).unwrap();
        let directory = root.path().join(&location.path);
        fs::create_dir_all(directory.join("images/100")).unwrap();
        fs::create_dir(root.path().join("etc")).unwrap();
        for (fstab, is_vacant) in [
            ("/dev/sda1 / ext4 defaults\n#nas:/vm /mnt/pve/s nfs defaults\n", true),
            ("nas:/vm\t/mnt/pve/s/  auto defaults\n", false),
            ("nas:/all /mnt nfs4 defaults\n", false),
            ("", true),
        ] {
            fs::write(root.path().join("etc/fstab"), fstab).unwrap();
            assert_eq!(check_vacant(&directory, &location, root.path()).is_ok(), is_vacant, "{fstab}");
        }
        fs::write(directory.join("images/100/vm-100-disk-0.raw"), "").unwrap();
        assert!(
            check_vacant(&directory, &location, root.path()).unwrap_err().contains("would hide the disks")
        );
    }

    #[test]
    fn a_mount_point_that_cannot_be_listed_is_left_alone() {
        let root = tempfile::tempdir().unwrap();
        let location = Location::of(&entry("nfs: s\n")).unwrap();
        let directory = root.path().join(&location.path);
        check_vacant(&directory, &location, root.path()).unwrap();
        fs::create_dir_all(directory.join("images")).unwrap();
        std::os::unix::fs::symlink("100", directory.join("images/100")).unwrap();
        assert!(check_vacant(&directory, &location, root.path()).unwrap_err().contains("cannot be listed"));
    }
}
