//! Seeded random sequences of operations on a replicated VM. After each step, its disks must hold what the model says, and so
//! must the replica whenever the record calls it current. No other volume may remain.

use std::{collections::BTreeMap, fs};

use cluster_tests::{Lab, wait};
use guest_tests::{has_qemu, qm, qm_line, run_ok};
use quorate_formats::replication::sync::State;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    copies::{BLOCK, path, volume, wait_for_files, write},
    fixture::{create, record, wait_for},
};

/// By key, the byte that fills each block of a data disk.
type Disks = BTreeMap<&'static str, Vec<u8>>;

const KEYS: [&str; 2] = ["virtio1", "virtio2"];
const BLOCKS_PER_MIB: usize = (1 << 20) / BLOCK;

async fn run_model(seed: u64, steps: usize) {
    let (lab, mut rng) = (Lab::cluster(3).await, ChaCha8Rng::seed_from_u64(seed));
    let named = |name: &str| *lab.all().iter().find(|node| node.name() == name).expect("a node");
    let (mut node, mut runs, mut disks) = (lab.node(1), false, Disks::new());
    let mut archive: Option<(&playground::Node, String, Disks)> = None;
    create(node, "100", lab.node(2)).await;
    for step in 0..steps {
        let (key, choice) = (KEYS[rng.random_range(0..KEYS.len())], rng.random_range(0..10));
        let line = match choice {
            0..=2 if !runs && !disks.contains_key(key) => {
                disks.insert(key, vec![0; 2 * BLOCKS_PER_MIB]);
                format!("set 100 --{key} local:0.001")
            }
            0 if !runs => {
                disks.remove(key);
                format!("disk unlink 100 --idlist {key} --force")
            }
            1 | 2 if disks.contains_key(key) => {
                disks.entry(key).and_modify(|blocks| blocks.extend([0; BLOCKS_PER_MIB]));
                format!("disk resize 100 {key} +1M")
            }
            3..=5 => {
                let replica = record(node, "100").await.replica;
                let others = lab.all().into_iter().filter(|other| other.name() != node.name());
                let target = others.max_by_key(|other| (other.name() == replica) == (choice != 3));
                node = target.expect("three nodes");
                format!("migrate 100 {} --online --with-local-disks", node.name())
            }
            6 => {
                match archive.take().filter(|(holder, ..)| !runs && holder.name() == node.name()) {
                    Some((_, file, saved)) => {
                        run_ok(node, "qmrestore", &[&file, "100", "--force"]).await;
                        disks = saved;
                    }
                    None => {
                        let directory = node.root().as_path().join(format!("dump-{step}"));
                        fs::create_dir(&directory).expect("the root is writable");
                        run_ok(node, "vzdump", &["100", "--dumpdir", &directory.to_string_lossy()]).await;
                        let mut found =
                            fs::read_dir(directory).expect("a directory").flatten().map(|it| it.path());
                        let file = found.find(|path| path.extension().is_some_and(|it| it == "zst"));
                        archive =
                            Some((node, file.expect("an archive").display().to_string(), disks.clone()));
                    }
                }
                "status 100".to_owned()
            }
            7 => {
                let victim = lab.node(rng.random_range(1..=3));
                victim.kill(Some("guestd")).await.expect("it runs");
                wait::until("guestd is back", async || {
                    let said = qm(victim, &["list"]).await;
                    if said.ok { Ok(()) } else { Err(said.err) }
                })
                .await;
                "status 100".to_owned()
            }
            _ => {
                runs = !runs;
                format!("{} 100", if runs { "start" } else { "stop" })
            }
        };
        println!("seed {seed}, step {step} ({choice}): {line}");
        qm_line(node, &line).await;
        for (key, blocks) in disks.iter_mut().filter(|_| runs) {
            let (block, byte) = (rng.random_range(0..blocks.len()), rng.random_range(1..=u8::MAX));
            write(node, "100", key, block, byte).await;
            blocks[block] = byte;
        }
        let record =
            if runs { wait_for(node, "100", State::Current).await } else { record(node, "100").await };
        assert_eq!(record.primary, node.name());
        let replica = (record.state == State::Current).then(|| named(&record.replica));
        for (key, blocks) in &disks {
            let (volume, expected) = (
                volume(node, "100", key).await,
                Vec::from_iter(blocks.iter().flat_map(|byte| [*byte; BLOCK])),
            );
            for copy in replica.into_iter().chain([node]) {
                assert!(
                    fs::read(path(copy, &volume)).expect("a copy") == expected,
                    "{key} on {}",
                    copy.name()
                );
            }
        }
        if runs {
            // A restore leaves the disks that its backup lacks as unused ones, which are not replicated.
            let unused =
                qm_line(node, "config 100").await.lines().filter(|line| line.starts_with("unused")).count();
            let counts = [(&*record.primary, 1 + disks.len() + unused), (&*record.replica, 1 + disks.len())];
            for one in lab.all() {
                let count =
                    counts.iter().find(|(name, _)| *name == one.name()).map_or(0, |(_, count)| *count);
                wait_for_files(one, "100", count).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_random_sequence_keeps_both_copies() {
    if has_qemu() {
        run_model(1, 16).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_random_sequences_keep_both_copies() {
    for seed in (2..=4).filter(|_| has_qemu()) {
        run_model(seed, 80).await;
    }
}
