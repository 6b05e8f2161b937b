//! Disks that grow, and guests that stand still.

use guest_core::{Drive, Vmid, drive::Slot, property};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    config_change::digest,
    error::Error,
    guests::Guests,
    life_cycle::check_lock,
    storage::{check_not_template, output},
};

impl Guests {
    /// Makes a disk larger; gives its size in bytes.
    pub(crate) async fn resize(
        &self,
        vmid: Vmid,
        disk: &str,
        size: &str,
        seen: &str,
        skip_lock: bool,
    ) -> Result<u64, Error> {
        let _turn = self.turn(vmid).await;
        let mut read = self.read_newest(vmid).await?;
        if !seen.is_empty() && seen != digest(&read.text) {
            return Err(Error::Digest(vmid.get()));
        }
        check_lock(vmid, &read.config, skip_lock)?;
        check_not_template(vmid, &read.config)?;
        let field = |field, reason: String| Error::Field { field, reason };
        let slot =
            Slot::of(disk).ok_or_else(|| field("disk", format!("'{disk}' is no disk, such as virtio0")))?;
        let line = read.config.get(disk).ok_or_else(|| field("disk", format!("the guest has no {disk}")))?;
        let drive = Drive::parse(slot, line)
            .map_err(|source| guest_core::command_line::ReadError::Drive { slot, source })?;
        let volume = drive.volume().filter(|_| !drive.is_read_only).cloned();
        let volume = volume.ok_or_else(|| field("disk", format!("{disk} cannot be written")))?;
        self.check_writable(vmid, &volume).await?;
        let present = self.checked(&volume).await?.virtual_bytes;
        let bytes = larger(present, size).ok_or_else(|| {
            let reason = format!(
                "'{size}' is no size above the present {}: that is 40G, or +8G for what is added",
                property::print_size(present)
            );
            field("size", reason)
        })?;
        match self.machine(vmid) {
            Some(machine) => {
                machine
                    .execute("block_resize", json!({ "node-name": drive.block_node(), "size": bytes }))
                    .await?;
            }
            None => {
                let mut command = Command::new("qemu-img");
                command
                    .args(["resize", "-q", "-f", volume.format().name()])
                    .arg(self.volume_path(&volume).await?);
                output(&volume, command.arg(bytes.to_string())).await?;
            }
        }
        let line = drive.with_volume(volume, Some(&property::print_size(bytes))).to_string();
        read.config.set(disk, &line);
        let text = read.config.to_string();
        self.write(vmid, &read, text).await?;
        Ok(bytes)
    }

    /// Holds a guest, or lets it go on.
    pub(crate) async fn hold(&self, vmid: Vmid, hold: bool, skip_lock: bool) -> Result<(), Error> {
        let _turn = self.turn(vmid).await;
        check_lock(vmid, &self.read(vmid).await?.config, skip_lock)?;
        let machine = self.running(vmid)?;
        machine.execute(if hold { "stop" } else { "cont" }, Value::Null).await?;
        machine.ask_status().await.map_err(Error::qmp(vmid))?;
        self.changed(vmid);
        Ok(())
    }
}

/// The new size in bytes: a whole number of sectors, not below the present one.
fn larger(present: u64, size: &str) -> Option<u64> {
    let bytes = match size.strip_prefix('+') {
        Some(more) => present.checked_add(property::size(more)?)?,
        None => property::size(size)?,
    };
    let bytes = bytes.checked_next_multiple_of(512)?;
    (bytes >= present && bytes > 0).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_only_grow() {
        const GIB: u64 = 1 << 30;
        assert_eq!(larger(GIB, "+1G"), Some(2 * GIB));
        assert_eq!(larger(GIB, "3G"), Some(3 * GIB));
        assert_eq!(larger(GIB, "1G"), Some(GIB));
        for bad in ["512M", "-1G", "+x", "", "+99999999T"] {
            assert_eq!(larger(GIB, bad), None, "{bad}");
        }
    }
}
