//! Resizing, moving, restoring and unlinking the disks of a guest.

use quorate_formats::guest::references::is_volume_key;
use quorate_proto::guest::v1::{
    MoveDiskRequest, ResizeDiskRequest, RestoreDiskRequest, SetConfigRequest, VolumeDeletion,
};
use serde_json::Value;

use super::{Kind, VM, bwlimit, bytes_per_second, digest, guests, skiplock, task};
use crate::{Context, Error, Param, Result, Route};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let noun = noun(kind);
    let mut routes = vec![
        Route::put(kind.path("/resize"), "Grow a disk.", move |c| resize(c, kind)).params([
            Param::string("disk").required().describe("Its key."),
            Param::string("size")
                .required()
                .describe("The new size, such as 32G, or an increment, such as +8G."),
            digest(),
            skiplock(),
        ]),
        Route::post(kind.path(&format!("/move_{noun}")), "Move a disk to another storage.", move |c| {
            move_disk(c, kind)
        })
        .params([
            Param::string(noun).required().describe("Its key."),
            Param::string("storage"),
            Param::boolean("delete").describe("Delete the old volume instead of keeping it as unused."),
            digest(),
            bwlimit(),
        ])
        .params((kind == VM).then(|| Param::choice("format", &["raw", "qcow2"]))),
    ];
    if kind == VM {
        routes.push(
            Route::post(kind.path("/restore_disk"), "Add one disk of a backup as a new disk.", restore_disk)
                .params([
                    Param::string("archive").required().describe("STORAGE:backup/NAME."),
                    Param::string("disk").required().describe("Its key in the backup."),
                    Param::string("storage").describe("Default: its original storage, or local."),
                    Param::string("target-disk").describe("A free key. Default: the next unused one."),
                    bwlimit(),
                ]),
        );
        routes.push(
            Route::put(kind.path("/unlink"), "Detach disks, and delete unused ones.", unlink).params([
                Param::list("idlist").required().describe("Their keys."),
                Param::boolean("force").describe("Also delete the volumes of attached disks."),
            ]),
        );
    }
    routes
}

fn noun(kind: Kind) -> &'static str {
    if kind == VM { "disk" } else { "volume" }
}

async fn resize(c: Context, kind: Kind) -> Result<Value> {
    let request = ResizeDiskRequest {
        vmid: c.vmid(),
        disk: c.text("disk"),
        size: c.text("size"),
        digest: c.text("digest"),
        skip_lock: c.flag("skiplock"),
        r#type: kind.proto(),
    };
    task(&c, "GuestService/ResizeDisk", request).await
}

async fn move_disk(c: Context, kind: Kind) -> Result<Value> {
    let storage =
        c.str("storage").ok_or_else(|| Error::param("storage", "the target storage is required"))?;
    let request = MoveDiskRequest {
        vmid: c.vmid(),
        disk: c.text(noun(kind)),
        storage: storage.to_owned(),
        format: c.text("format"),
        delete: c.flag("delete"),
        digest: c.text("digest"),
        bytes_per_second: bytes_per_second(&c).unwrap_or(0),
        r#type: kind.proto(),
    };
    task(&c, "BackupService/MoveDisk", request).await
}

async fn restore_disk(c: Context) -> Result<Value> {
    let request = RestoreDiskRequest {
        vmid: c.vmid(),
        archive: c.text("archive"),
        disk: c.text("disk"),
        storage: c.text("storage"),
        target_disk: c.text("target-disk"),
        bytes_per_second: bytes_per_second(&c).unwrap_or(0),
    };
    task(&c, "BackupService/RestoreDisk", request).await
}

async fn unlink(c: Context) -> Result<Value> {
    let delete = c.list("idlist");
    if delete.is_empty() || !delete.iter().all(|key| is_volume_key(key)) {
        return Err(Error::param("idlist", "expected keys of disks, such as scsi1 or unused0"));
    }
    let volume_deletion = if c.flag("force") { VolumeDeletion::All } else { VolumeDeletion::Unused }.into();
    let request = SetConfigRequest {
        vmid: c.vmid(),
        delete,
        volume_deletion,
        r#type: VM.proto(),
        ..Default::default()
    };
    guests(&c).set_config(request).await?;
    Ok(Value::Null)
}
