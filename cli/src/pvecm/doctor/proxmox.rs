//! `pvecm doctor PATH`: which guests of a Proxmox VE cluster will run here. It reads files and calls no daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

use guest_core::readiness::{self, Cluster};
use quorate_config_backup::{FILE_MAX, Node, database};
use quorate_formats::node_options;
use quorate_formats::settings::{Finding, check_file, checked_files};
use quorate_types::GuestKind;
use serde::Serialize;

use crate::{
    error::Error,
    exit::Exit,
    output::{Output, printable, tabulate},
};

/// The depth of a guest's configuration: `nodes/NODE/lxc/VMID.conf`.
const DEPTH_MAX: usize = 4;

/// Files by their path below `/etc/pve`.
type Files = BTreeMap<String, Vec<u8>>;

/// The document of `pvecm doctor PATH -o json`.
#[derive(Debug, Serialize)]
struct Document {
    guests: Vec<Guest>,
    /// The settings without effect in the cluster-wide files.
    files: Vec<Remark>,
}

#[derive(Debug, Serialize)]
struct Guest {
    vmid: u32,
    node: String,
    r#type: &'static str,
    name: Option<String>,
    template: bool,
    ready: bool,
    blockers: Vec<Remark>,
    warnings: Vec<Remark>,
    needs: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct Remark {
    key: String,
    reason: String,
}

impl From<Finding> for Remark {
    fn from(Finding { key, reason, .. }: Finding) -> Self {
        Self { key, reason }
    }
}

pub(in crate::pvecm) fn run(source: &Path, out: &mut Output<'_>) -> Result<(), Error> {
    let document = examine(&read(source).map_err(Error::unreadable(source))?);
    out.answer(&document, || text(&document))?;
    Exit::Unfit.unless(document.guests.iter().all(|guest| guest.ready))
}

/// No secret is read.
fn is_wanted(path: &str) -> bool {
    readiness::is_input(path)
        || node_options::is_path(path)
        || !path.starts_with("priv/") && checked_files().any(|file| file == path)
}

fn read(source: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    if !fs::metadata(source)?.is_dir() {
        for (path, entry) in database::read(source).map_err(io::Error::other)? {
            if let Node::File(content) = entry.node
                && is_wanted(&path)
            {
                files.insert(path, content.to_vec());
            }
        }
    } else if source.join("nodes").is_dir() {
        read_directory(source, "", &mut files)?;
    } else {
        return Err(io::Error::other(
            "it has no directory 'nodes'; expected a mounted /etc/pve, a copy of it, or config.db",
        ));
    }
    Ok(files)
}

fn read_directory(directory: &Path, prefix: &str, files: &mut Files) -> io::Result<()> {
    let named = |path: &str, error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"));
    for entry in fs::read_dir(directory).map_err(|error| named(prefix, error))? {
        let entry = entry?;
        let (name, place) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let path = format!("{prefix}{name}");
        // The links `local`, `qemu-server` and `lxc` lead into `nodes`, and are not followed.
        if entry.file_type()?.is_dir() && name != "priv" && path.split('/').count() < DEPTH_MAX {
            read_directory(&place, &format!("{path}/"), files)?;
        } else if is_wanted(&path) && place.is_file() {
            let mut content = Vec::new();
            let read =
                File::open(&place).and_then(|file| file.take(FILE_MAX as u64 + 1).read_to_end(&mut content));
            if read.map_err(|error| named(&path, error))? > FILE_MAX {
                return Err(io::Error::other(format!("{path} is larger than any file of /etc/pve")));
            }
            files.insert(path, content);
        }
    }
    Ok(())
}

fn examine(files: &Files) -> Document {
    let guests = Cluster::new(files).guests().into_iter().map(|(guest, verdict)| {
        let ready = verdict.is_ready();
        let (blockers, warnings): (Vec<_>, Vec<_>) =
            verdict.findings.into_iter().partition(Finding::is_rejected);
        Guest {
            vmid: guest.vmid.get(),
            node: guest.node.to_owned(),
            r#type: if guest.kind == GuestKind::Vm { "qemu" } else { "lxc" },
            name: verdict.name,
            template: verdict.is_template,
            ready,
            blockers: blockers.into_iter().map(Remark::from).collect(),
            warnings: warnings.into_iter().map(Remark::from).collect(),
            needs: verdict.needs,
        }
    });
    let mut remarks = Vec::new();
    let mut paths: Vec<&str> = checked_files().collect();
    paths.extend(files.keys().map(String::as_str).filter(|path| node_options::is_path(path)));
    for (path, content) in paths.into_iter().filter_map(|path| Some((path, files.get(path)?))) {
        remarks.extend(check_file(path, content).into_iter().map(|finding| {
            let reason = if finding.key == path { finding.reason } else { finding.to_string() };
            Remark { key: path.to_owned(), reason }
        }));
    }
    Document { guests: guests.collect(), files: remarks }
}

fn text(document: &Document) -> String {
    let row = |guest: &Guest| {
        let verdict = match (guest.ready, guest.template) {
            (true, false) => "yes",
            (true, true) => "yes (template)",
            (false, _) => "no",
        };
        let (vmid, name) = (guest.vmid.to_string(), guest.name.as_deref().unwrap_or("-"));
        [vmid.as_str(), guest.r#type, name, &guest.node, verdict]
            .map(|cell| printable(cell).into_owned())
            .to_vec()
    };
    let mut text = tabulate(&["VMID", "TYPE", "NAME", "NODE", "RUNS HERE"], document.guests.iter().map(row));
    let line = |kind: &str, remark: &Remark| {
        format!("  {kind}: {}: {}\n", printable(&remark.key), printable(&remark.reason))
    };
    for guest in &document.guests {
        let mut details: String = guest.blockers.iter().map(|remark| line("blocker", remark)).collect();
        details.extend(guest.warnings.iter().map(|remark| line("warning", remark)));
        if !guest.needs.is_empty() {
            let needs: Vec<&str> = guest.needs.iter().map(String::as_str).collect();
            let _ = writeln!(details, "  needs: {}", printable(&needs.join(", ")));
        }
        if !details.is_empty() {
            let _ = write!(text, "\n{}\n{details}", guest.vmid);
        }
    }
    if !document.files.is_empty() {
        text += "\ncluster\n";
        text.extend(document.files.iter().map(|remark| line("warning", remark)));
    }
    let ready = document.guests.iter().filter(|guest| guest.ready).count();
    format!("{text}\n{ready} of {} guests will run here\n", document.guests.len())
}

#[cfg(test)]
mod tests;
