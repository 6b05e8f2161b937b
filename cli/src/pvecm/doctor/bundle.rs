//! The sections of `pvereport` and doctor's findings, as a tar archive.

use std::{fs::OpenOptions, io, os::unix::fs::OpenOptionsExt as _, path::Path};

use quorate_system::report;
use serde::Serialize;
use serde_json::Value;

use crate::{client::Client, error::Error};

/// Of each file, its end.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Writes the archive; it is readable for its owner only.
///
/// # Errors
/// If the archive cannot be written.
pub(super) async fn write(path: &Path, client: &Client, findings: &impl Serialize) -> Result<(), Error> {
    let mut findings = serde_json::to_value(findings).map_err(io::Error::from)?;
    scrub(&mut findings);
    let mut files = vec![("findings.json".to_owned(), format!("{findings:#}"))];
    files.extend(report::sections(&client.root(), FILE_BYTES_MAX).await);
    Ok(archive(path, &files)?)
}

fn scrub(value: &mut Value) {
    match value {
        Value::String(text) => *text = report::scrub(text).trim_end().to_owned(),
        Value::Array(items) => items.iter_mut().for_each(scrub),
        Value::Object(members) => members.values_mut().for_each(scrub),
        _ => {}
    }
}

fn archive(path: &Path, files: &[(String, String)]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(file);
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(content.len().try_into().map_err(io::Error::other)?);
        archive.append_data(&mut header, name, content.as_bytes())?;
    }
    archive.into_inner()?.sync_all()
}
