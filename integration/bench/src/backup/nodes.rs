//! The same disk in a running VM: `vzdump` and `qmrestore` with their defaults, so with the saving of the config store.

use std::{fs, os::unix::fs::symlink};

use anyhow::{Context as _, ensure};
use playground::{Node, Playground, shell::run_program};
use tokio::process::Command;

use super::{Bench, PASSWORD, WRITE_BYTES, timed};
use crate::disks::execute;

const BACKUP: &str = "vzdump 100 --storage vault";

impl Bench<'_> {
    /// For each row, its name, the row of restic with the same work, and its seconds.
    pub(super) async fn commands(
        &self,
        playground: &Playground,
    ) -> anyhow::Result<Vec<(&'static str, usize, f64)>> {
        let (first, second) = (playground.node("hp1")?, playground.node("hp2")?);
        let (vault, image) = (self.directory.join("vault"), first.root().as_path().join("bench.raw"));
        fs::create_dir(&vault)?;
        for node in playground.nodes() {
            symlink(&vault, node.root().as_path().join("vault"))?;
        }
        fs::hard_link(self.directory.join("disk.raw"), &image)?;
        for line in [
            format!("pvesm add restic vault --repository /vault --shared 1 --password {PASSWORD}"),
            format!(
                "qm create 100 --memory 64 --kvm 0 --scsi0 local:0,import-from={},format=raw",
                image.display()
            ),
            "qm start 100".to_owned(),
        ] {
            execute(first, &line).await?;
        }
        fs::remove_file(image)?;
        let mut rows = vec![("`vzdump`, first backup", 0, execute(first, BACKUP).await?)];
        let cases: [(&str, &[&str], &Node); 3] = [
            ("`vzdump`, 1 % changed", &[], first),
            ("`vzdump`, 1 % changed before a stop", &["qm stop 100", "qm start 100"], first),
            (
                "`vzdump`, 1 % changed before a migration",
                &["qm migrate 100 hp2 --online --with-local-disks"],
                second,
            ),
        ];
        for (shift, (name, lines, owner)) in (1..).zip(cases) {
            for offset in self.changed_offsets(shift) {
                let write = format!("qemu-io -d scsi0 \"write -q -P {shift} {offset} {WRITE_BYTES}\"");
                output(first, ["qm", "monitor", "100", &*write]).await?;
            }
            for line in lines {
                execute(first, line).await?;
            }
            execute(owner, "sync").await?;
            let ([seconds, _], log) = timed(output(owner, BACKUP.split(' '))).await?;
            ensure!(log.contains("as an increment"), "{name}: {log}");
            rows.push((name, 1, seconds));
        }
        execute(second, "qm stop 100").await?;
        let listed = output(second, ["pvesm", "list", "vault"]).await?;
        let newest = listed.split_whitespace().filter(|word| word.starts_with("vault:")).max();
        let restore = format!("qmrestore {} 101 --unique", newest.context("no backup is listed")?);
        rows.push(("`qmrestore`", 3, execute(second, &restore).await?));
        let images = second.root().as_path().join("var/lib/vz/images");
        let disks = [100, 101].map(|vmid| images.join(format!("{vmid}/vm-{vmid}-disk-0.raw")));
        ensure!(Command::new("cmp").args(disks).status().await?.success(), "the restored VM's disk differs");
        Ok(rows)
    }
}

/// Runs a command that must succeed, and returns all its output.
async fn output<'a>(node: &Node, words: impl IntoIterator<Item = &'a str>) -> anyhow::Result<String> {
    let words = Vec::from_iter(words);
    let said = run_program(node, words[0], &words[1..], "").await;
    ensure!(said.code == Some(0), "{words:?}: {}", said.err);
    Ok(said.out + &said.err)
}
