//! The support bundle: findings, configuration and logs of one node, in a tar archive. No keys, tokens or commands.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use quorate_proto::{membership::v1 as membership, quorum::v1 as quorum};
use serde::Serialize;

use crate::{client::Client, error::Error};

/// Of each log, its end.
const LOG_MAX: u64 = 1 << 20;
/// The daemons of a node.
const DAEMONS: [&str; 9] =
    ["membershipd", "quorumd", "configd", "clusterd", "gatewayd", "guestd", "migrationd", "had", "filterd"];
/// Lines of the journal that are read for each: more than [`LOG_MAX`] has, as a rule.
const JOURNAL_LINES: &str = "10000";
/// The keys of node.toml whose values hold no secret. A command may, and an unknown key may be a misspelled command.
const PUBLIC_KEYS: [&str; 13] = [
    "name",
    "address",
    "further_addresses",
    "gateway_port",
    "gateway_listen",
    "metrics_listen",
    "real_time",
    "mount",
    "password_join",
    "guest_memory_mib",
    "watchdog",
    "update_timeout",
    "update_reboot",
];

/// Writes the archive; it is readable for its owner only. What is not there is left out.
///
/// # Errors
/// If the archive cannot be written.
pub(super) async fn write(path: &Path, client: &Client, findings: &impl Serialize) -> Result<(), Error> {
    let mut files =
        vec![("findings.json".to_owned(), serde_json::to_vec_pretty(findings).map_err(io::Error::from)?)];
    let ring = client.membership().get_status(client.request(membership::GetStatusRequest {})).await;
    files.push((
        "ring.txt".to_owned(),
        format!("{:#?}\n", ring.map(tonic::Response::into_inner)).into_bytes(),
    ));
    let votes = client.quorum().get_status(client.request(quorum::GetStatusRequest {})).await;
    files.push((
        "votes.txt".to_owned(),
        format!("{:#?}\n", votes.map(tonic::Response::into_inner)).into_bytes(),
    ));
    let root = client.root();
    files.extend(end_of(&root.corosync_conf()).ok().map(|content| ("corosync.conf".to_owned(), content)));
    let settings = fs::read(root.node_toml()).ok().map(|content| redacted(&content).into_bytes());
    files.extend(settings.map(|content| ("node.toml".to_owned(), content)));
    for daemon in DAEMONS {
        let content = end_of(&root.log(daemon)).ok().or_else(|| journal(daemon));
        files.extend(content.map(|content| (format!("log/{daemon}.log"), content)));
    }
    Ok(archive(path, &files)?)
}

/// node.toml with only the values of [`PUBLIC_KEYS`], and without its comments, which may hold a disabled command.
fn redacted(content: &[u8]) -> String {
    let Ok(table) = String::from_utf8_lossy(content).parse::<toml::Table>() else {
        return "# omitted: the file is not valid TOML\n".to_owned();
    };
    let lines = table.iter().map(|(key, value)| {
        if PUBLIC_KEYS.contains(&key.as_str()) {
            format!("{key} = {value}\n")
        } else {
            format!("{key} = \"(omitted)\"\n")
        }
    });
    lines.collect()
}

fn end_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_MAX)))?;
    let mut content = Vec::new();
    file.take(LOG_MAX).read_to_end(&mut content)?;
    Ok(content)
}

/// What a daemon has told systemd since the boot, on a node whose daemons write no files; `None` without systemd.
fn journal(daemon: &str) -> Option<Vec<u8>> {
    let mut command = Command::new("journalctl");
    command.args([
        "--boot",
        "--quiet",
        "--no-pager",
        "--output",
        "short-iso-precise",
        "--lines",
        JOURNAL_LINES,
    ]);
    let output = command.args(["--unit", &format!("quorate-{daemon}")]).stdin(Stdio::null()).output().ok()?;
    let begin = output.stdout.len().saturating_sub(usize::try_from(LOG_MAX).unwrap_or(usize::MAX));
    Some(output.stdout[begin..].to_vec()).filter(|log| output.status.success() && !log.is_empty())
}

fn archive(path: &Path, files: &[(String, Vec<u8>)]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(file);
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(content.len().try_into().map_err(io::Error::other)?);
        archive.append_data(&mut header, name, content.as_slice())?;
    }
    archive.into_inner()?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_of_node_toml_is_included() {
        for setting in [
            "update_command = 'curl -u secret'",
            "'reboot_command' = \"\"\"\nname = 'secret'\n\"\"\"",
            "update_comand = 'secret'",
            "#update_command = 'secret'",
            "[update]\nname = 'secret'",
        ] {
            let text = redacted(format!("gateway_port = 8007\n{setting}\n").as_bytes());
            assert!(text.contains("gateway_port = 8007\n") && !text.contains("secret"), "{text}");
        }
        assert_eq!(redacted(b"update_command = 'secret'"), "update_command = \"(omitted)\"\n");
        assert_eq!(redacted(b"update_command = 'secret"), "# omitted: the file is not valid TOML\n");
    }
}
