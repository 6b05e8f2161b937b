//! The VM that an OVA or an OVF descriptor on a storage describes.

use quorate_formats::guest::state_disk::EFI;
use quorate_proto::guest::v1::{self as api, content_service_client::ContentServiceClient};
use serde_json::{Map, Value, json};

use super::content::{STORAGE, volume_id};
use crate::{Context, Param, Result, Route, reply::object};

pub(super) fn routes() -> Vec<Route> {
    let volume =
        Param::string("volume").required().describe("Such as import/erp.ova or local:import/erp.ovf.");
    let path = format!("{STORAGE}/import-metadata");
    vec![Route::get(path, "Read the VM of an OVA or an OVF descriptor.", metadata).params([volume])]
}

async fn metadata(c: Context) -> Result<Value> {
    let source = volume_id(&c)?;
    let request = api::GetImportMetadataRequest { source: source.clone(), ..Default::default() };
    let found = ContentServiceClient::new(c.channel()).get_import_metadata(request).await?.into_inner();
    let present = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let settings = found.entries.iter().filter(|entry| found.nics.iter().all(|nic| nic.key != entry.key));
    let disk = |disk: &api::ImportedDisk| {
        let size = (disk.size_bytes > 0).then_some(disk.size_bytes);
        // Proxmox VE marks the need for an EFI disk with a 1.
        if disk.key == EFI {
            json!(1)
        } else {
            object(json!({ "volid": present(&disk.source), "size": size }))
        }
    };
    let nic = |nic: &api::ImportedNic| object(json!({ "model": nic.model, "macaddr": present(&nic.mac) }));
    let warning = |warning: &api::ImportWarning| {
        object(json!({ "type": warning.r#type, "key": present(&warning.key), "message": warning.message }))
    };
    Ok(json!({
        "type": "vm",
        "source": source.split_once(':').map(|(_, name)| name),
        "create-args": settings.map(|entry| (entry.key.clone(), json!(entry.value))).collect::<Map<_, _>>(),
        "disks": found.disks.iter().map(|one| (one.key.clone(), disk(one))).collect::<Map<_, _>>(),
        "net": found.nics.iter().map(|one| (one.key.clone(), nic(one))).collect::<Map<_, _>>(),
        "warnings": found.warnings.iter().map(warning).collect::<Vec<_>>(),
    }))
}
