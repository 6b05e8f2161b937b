//! The installed packages and their pending updates, according to the lists that `apt-get update` has stored.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use prost_types::Timestamp;
use quorate_daemon::Root;
use quorate_program::Program;
use quorate_proto::system::v1::{InstalledPackage, ListPackageUpdatesResponse, PackageUpdate};
use tokio::sync::Mutex;

use crate::{Error, Result, owns_host};

const TIMEOUT: Duration = Duration::from_secs(90);
/// The settings of apt that name the files on which the result depends.
const INPUTS: &str = "State::status State::lists Etc::main Etc::parts Etc::sourcelist Etc::sourceparts Etc::preferences Etc::preferencesparts";

/// The beginnings of the names of the packages that matter to a node.
const RELEVANT: &str =
    "quorate qemu lxc linux-image systemd lvm2 zfs ceph nftables ovmf swtpm smartmontools chrony";

/// Files with their times of change.
type Stamps = Vec<(PathBuf, Option<(i64, i64)>)>;

/// The last result. apt takes seconds, and monitoring clients poll.
#[derive(Clone, Default)]
pub(crate) struct Packages(Arc<Mutex<Option<(Stamps, ListPackageUpdatesResponse)>>>);

impl Packages {
    pub(crate) async fn updates(&self, root: &Root) -> Result<ListPackageUpdatesResponse> {
        let (mut last, root) = (self.0.clone().lock_owned().await, root.clone());
        // It outlives the call, so that a client with a short timeout succeeds at its next attempt.
        let refresh = async move {
            let stamps = stamps().await?;
            if let Some((_, response)) = last.as_ref().filter(|(known, _)| *known == stamps) {
                return Ok(response.clone());
            }
            let response = query(&root).await?;
            *last = Some((stamps, response.clone()));
            Ok::<_, Error>(response)
        };
        tokio::spawn(refresh)
            .await?
            .map_err(|cause| Error::Failed(format!("cannot list the package updates: {cause}")))
    }
}

/// The lines that `dpkg-query` prints for the packages that matter to a node. `format` must begin with the name.
pub(crate) async fn query_relevant(format: &str) -> Result<String> {
    let all = Program::new("dpkg-query", "dpkg").args(["--show", "--showformat", format]).run().await?;
    Ok(all
        .split_inclusive('\n')
        .filter(|line| RELEVANT.split(' ').any(|name| line.starts_with(name)))
        .collect())
}

/// Those of them that are installed.
pub(crate) async fn installed() -> Result<Vec<InstalledPackage>> {
    let format = "${Package}\t${db:Status-Status}\t${Version}\t${Architecture}\t${Section}\t${Priority}\t${binary:Summary}\n";
    let parse = |line: &str| {
        let [package, "installed", version, architecture, section, priority, title] =
            line.splitn(7, '\t').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(InstalledPackage {
            package: package.into(),
            version: version.into(),
            architecture: architecture.into(),
            title: title.into(),
            section: section.into(),
            priority: priority.into(),
        })
    };
    Ok(query_relevant(format).await?.lines().filter_map(parse).collect())
}

/// apt gives a list the modification time that it has on the server, so this is the time of the inode's change.
fn changed(path: &Path) -> Option<(i64, i64)> {
    fs::metadata(path).ok().map(|file| (file.ctime(), file.ctime_nsec()))
}

async fn stamps() -> Result<Stamps> {
    let keys = INPUTS.split(' ').flat_map(|key| ["P".to_owned(), format!("Dir::{key}/f")]);
    let tool = Program::new("apt-config", "apt").args(["shell"]).args(keys.collect::<Vec<_>>());
    let text = tool.run().await?;
    let read = move || {
        let mut stamps = Stamps::new();
        for path in text.lines().filter_map(|line| line.strip_prefix("P='")?.strip_suffix('\'')) {
            let children = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
            stamps.extend(children.chain([PathBuf::from(path)]).map(|path| (path.clone(), changed(&path))));
        }
        stamps
    };
    Ok(tokio::task::spawn_blocking(read).await?)
}

/// A node that shares its host does not write apt's cache.
pub(crate) fn apt(root: &Root, program: &str) -> Program {
    let tool = Program::new(program, "apt").deadline(TIMEOUT);
    if owns_host(root) { tool } else { tool.args(["-oDir::Cache::pkgcache=", "-oDir::Cache::srcpkgcache="]) }
}

async fn query(root: &Root) -> Result<ListPackageUpdatesResponse> {
    let lists = apt(root, "apt-get")
        .args(["indextargets", "--format", "$(FILENAME)", "Created-By: Packages"])
        .run()
        .await?;
    let Some((seconds, _)) = lists.lines().filter_map(|path| changed(Path::new(path))).max() else {
        return Err(Error::Failed("apt has no package lists; run 'apt-get update' on the node".into()));
    };
    let mut updates = parse_plan(
        &apt(root, "apt-get").args(["--simulate", "--verbose-versions", "dist-upgrade"]).run().await?,
    )?;
    if !updates.is_empty() {
        let versions: Vec<_> =
            updates.iter().map(|update| format!("{}={}", update.package, update.version)).collect();
        let records = apt(root, "apt-cache").args(["show", "--"]).args(versions).run().await?;
        records.split("\n\n").for_each(|record| describe(&mut updates, record));
    }
    Ok(ListPackageUpdatesResponse { updates, lists_time: Some(Timestamp { seconds, nanos: 0 }) })
}

fn parse_plan(text: &str) -> Result<Vec<PackageUpdate>> {
    let (mut updates, mut is_held) = (Vec::new(), false);
    for line in text.lines() {
        let update = if let Some(rest) = line.strip_prefix("Inst ") {
            parse_install(rest)
        } else if is_held && line.starts_with(' ') {
            parse_held(line.trim())
        } else {
            is_held = line.ends_with("kept back:") || line.ends_with("due to phasing:");
            continue;
        };
        updates.push(update.ok_or_else(|| Error::Failed(format!("unexpected output of apt-get: {line}")))?);
    }
    updates.sort_by(|a, b| a.package.cmp(&b.package));
    updates.dedup_by(|a, b| a.package == b.package);
    Ok(updates)
}

/// `NAME [OLD] (NEW LABEL:RELEASE [ARCHITECTURE])`, without `[OLD]` for a new package.
fn parse_install(line: &str) -> Option<PackageUpdate> {
    let (installed, candidate) = line.split_once(" (")?;
    let (package, old) = installed.split_once(' ').unwrap_or((installed, ""));
    let (version, source) = candidate.split_once("])")?.0.split_once(' ')?;
    let (releases, architecture) = source.rsplit_once('[')?;
    Some(PackageUpdate {
        package: package.into(),
        version: version.into(),
        old_version: old.trim_matches(['[', ']']).into(),
        architecture: architecture.into(),
        origin: releases.split([':', ',']).next()?.trim().into(),
        ..PackageUpdate::default()
    })
}

/// `NAME (OLD => NEW)`.
fn parse_held(line: &str) -> Option<PackageUpdate> {
    let (package, versions) = line.strip_suffix(')')?.split_once(" (")?;
    let (old, new) = versions.split_once(" => ")?;
    Some(PackageUpdate {
        package: package.into(),
        version: new.into(),
        old_version: old.into(),
        held: true,
        ..PackageUpdate::default()
    })
}

/// Adds a record of `apt-cache show` to its package.
fn describe(updates: &mut [PackageUpdate], record: &str) {
    let get = |key: &str| {
        record.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).unwrap_or_default()
    };
    let (name, architecture) = (get("Package"), get("Architecture"));
    let position = |name: &str| updates.binary_search_by(|update| update.package.as_str().cmp(name));
    let Ok(at) = position(&format!("{name}:{architecture}")).or_else(|_| position(name)) else { return };
    let update = &mut updates[at];
    let mut lines = record
        .lines()
        .skip_while(|line| !line.starts_with("Description") || line.starts_with("Description-md5"));
    update.title = lines.next().and_then(|line| line.split_once(": ")).unwrap_or_default().1.into();
    let body = lines.map_while(|line| line.strip_prefix(' ')).map(|line| if line == "." { "" } else { line });
    update.description = body.collect::<Vec<_>>().join("\n");
    update.architecture = architecture.into();
    update.section = get("Section").into();
    update.priority = get("Priority").into();
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_line_that_is_not_understood_is_an_error() {
        assert!(parse_plan("Inst bash 5.2\n").is_err());
        assert!(parse_plan("The following packages have been kept back:\n  bash dash\n").is_err());
    }

    proptest! {
        #[test]
        fn an_installation_is_read_back(
            name in "[a-z][a-z0-9+.-]{1,9}(:i386)?",
            old in "([0-9][0-9a-z:~+.-]{0,9})?",
            new in "[0-9][0-9a-z:~+.-]{0,9}",
            origin in "[A-Z][a-z ()-]{0,9}[a-z]",
            broken in r"( \[(dbus:amd64 )?\])?",
        ) {
            let installed = if old.is_empty() { String::new() } else { format!(" [{old}]") };
            let line = format!("Inst {name}{installed} ({new} {origin}:12/stable, Other:1 [all]){broken}");
            let update = parse_plan(&line).unwrap().remove(0);
            prop_assert_eq!([update.package, update.old_version, update.version, update.origin], [name, old, new, origin]);
        }
    }
}
