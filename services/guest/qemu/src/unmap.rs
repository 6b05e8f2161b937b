//! Lets a paused guest's SCSI UNMAP commands finish before a migration gives up its disks.
//!
//! QEMU executes the ranges of one UNMAP in turn, and a drain waits only for the current one. The next range then reaches an
//! inactive disk, and QEMU [aborts](Fault::UnmapOfInactiveDiskAborts). Windows sends many ranges in one command.

use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    faults::Fault,
    qmp::{COMMAND_TIMEOUT, Qmp, QmpError},
};

/// Waits until a drain completes no further range. The guest must be paused.
pub async fn finish(qmp: &Qmp) -> Result<(), QmpError> {
    if !Fault::UnmapOfInactiveDiskAborts.affects(qmp.version()) {
        return Ok(());
    }
    let finished = async {
        let mut before = completed_ranges(qmp).await?;
        loop {
            // An empty transaction drains all disks.
            qmp.execute("transaction", json!({ "actions": [] }), false, COMMAND_TIMEOUT).await?;
            let now = completed_ranges(qmp).await?;
            if std::mem::replace(&mut before, now) == now {
                return Ok(());
            }
        }
    };
    let timed_out = |_| QmpError::TimedOut { command: "UNMAP".to_owned(), timeout: COMMAND_TIMEOUT };
    timeout(COMMAND_TIMEOUT, finished).await.map_err(timed_out)?
}

/// The number of ranges that all disks have discarded. A range that fails ends its command.
async fn completed_ranges(qmp: &Qmp) -> Result<u64, QmpError> {
    let disks = qmp.execute("query-blockstats", Value::Null, false, COMMAND_TIMEOUT).await?;
    Ok(disks
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|disk| disk["stats"]["unmap_operations"].as_u64())
        .sum())
}

#[cfg(test)]
mod tests {
    use std::{process::Stdio, time::Duration};

    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        process::Command,
    };

    use super::*;

    const RANGES: u16 = 1000;

    /// The port accesses with which a guest sends one UNMAP through an AM53C974 controller in PCI slot 4, in QEMU's qtest protocol.
    fn unmap_of_many_ranges() -> Vec<String> {
        let (fifo, command, target) = (2, 3, 4);
        let (flush, transfer, complete, accept, select) = (0x01, 0x10, 0x11, 0x12, 0x41);
        let mut writes = Vec::new();
        let mut send = |bytes: &[u8], then: &[u8]| {
            writes.extend(bytes.iter().map(|byte| (fifo, *byte)));
            writes.extend(then.iter().map(|code| (command, *code)));
        };
        let mut list =
            [(RANGES * 16 + 6).to_be_bytes(), (RANGES * 16).to_be_bytes(), [0; 2], [0; 2]].concat();
        for range in 0..u64::from(RANGES) {
            list.extend([(range * 16).to_be_bytes(), [0, 0, 0, 8, 0, 0, 0, 0]].concat());
        }
        let [high, low] = (RANGES * 16 + 8).to_be_bytes();
        // TEST UNIT READY consumes the disk's notice of its reset.
        send(&[0; 6], &[select, complete, accept, flush]);
        send(&[0x42, 0, 0, 0, 0, 0, 0, high, low, 0], &[select]);
        list.chunks(8).for_each(|bytes| send(bytes, &[transfer]));

        let enable = ["outl 0xcf8 0x80002010", "outl 0xcfc 0xc000", "outl 0xcf8 0x80002004", "outw 0xcfc 7"];
        let writes = [(target, 0)].into_iter().chain(writes);
        let writes = writes.map(|(register, value)| format!("outb {} {value}", 0xc000 + 4 * register));
        enable.map(str::to_owned).into_iter().chain(writes).collect()
    }

    #[tokio::test]
    async fn no_range_of_an_unmap_is_left_for_the_end_of_a_migration() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("disk"), vec![1; 8 << 20]).unwrap();
        let arguments = "-nodefaults -display none -m 16 -accel tcg -S -qtest stdio -qtest-log /dev/null \
            -qmp unix:qmp,server=on,wait=off -device am53c974,addr=4 \
            -blockdev file,node-name=disk,filename=disk,discard=unmap -device scsi-hd,drive=disk";
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(arguments.split(' ')).current_dir(&directory).kill_on_drop(true);
        let Ok(mut qemu) = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
            return test_support::skip::not_tested("QEMU is not installed");
        };
        let connected = async {
            loop {
                match Qmp::connect(&directory.path().join("qmp")).await {
                    Ok(qmp) => break qmp,
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let qmp = timeout(COMMAND_TIMEOUT, connected).await.unwrap();

        let (mut input, mut replies) =
            (qemu.stdin.take().unwrap(), BufReader::new(qemu.stdout.take().unwrap()).lines());
        for accesses in unmap_of_many_ranges().chunks(500) {
            input.write_all(format!("{}\n", accesses.join("\n")).as_bytes()).await.unwrap();
            for _ in accesses {
                assert_eq!(replies.next_line().await.unwrap().as_deref(), Some("OK"));
            }
        }
        finish(&qmp).await.unwrap();

        assert_eq!(completed_ranges(&qmp).await.unwrap(), u64::from(RANGES));
    }
}
