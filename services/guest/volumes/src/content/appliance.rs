//! The configuration of the VM that an OVA or an OVF descriptor describes.

use quorate_foreign::{DiskContent, Plan};
use quorate_formats::{
    guest::{import, keys},
    settings::excerpt,
};
use quorate_proto::guest::v1 as api;
use quorate_storage::Package;

use crate::{Error, Storages};

/// Reads a package. The caller has checked that a path of the host is allowed.
pub async fn import_metadata(
    storages: &Storages,
    request: &api::GetImportMetadataRequest,
) -> Result<api::GetImportMetadataResponse, Error> {
    let invalid = |expected: &str| Error::InvalidField {
        field: "source",
        reason: format!("invalid source '{}': expected {expected}", excerpt(&request.source)),
    };
    let path = match request.source.parse() {
        _ if request.source.contains(',') => return Err(invalid("a name without a comma")),
        Ok(import::Source::Path(path)) => path,
        Ok(import::Source::Content { storage, file }) => storages.file_path(&storage, &file).await?,
        _ => return Err(invalid("an .ova or .ovf file, by its absolute path or as STORAGE:import/NAME")),
    };
    let place = storages.place_of(&path).await;
    describe(place.io(move || Ok(Package::open(&path)?.plan()?)).await?, request)
}

/// Completes a plan with the request's storage and bridges.
fn describe(
    plan: Plan,
    request: &api::GetImportMetadataRequest,
) -> Result<api::GetImportMetadataResponse, Error> {
    check_networks(&plan, request)?;
    let mut response = api::GetImportMetadataResponse::default();
    let mut entries = plan.settings;
    let format = Some(request.format.as_str()).filter(|format| !format.is_empty());
    for disk in plan.disks {
        let (source, size_bytes) = match &disk.content {
            DiskContent::Image { file, bytes } => {
                (import::member_source(&request.source, file), bytes.unwrap_or(0))
            }
            DiskContent::Blank { bytes } => (String::new(), *bytes),
            DiskContent::EfiVariables { .. } => (String::new(), 0),
        };
        if !request.storage.is_empty() {
            let volume = disk.content.new_volume(&request.storage, format);
            let value =
                if source.is_empty() { volume } else { format!("{volume},{}={source}", import::OPTION) };
            entries.push(checked("storage", &disk.key, value)?);
        }
        response.disks.push(api::ImportedDisk { key: disk.key, source, size_bytes });
    }
    for nic in plan.nics {
        let bridge = request.bridges.get(&nic.network).unwrap_or(&request.bridge);
        let value = nic.value(Some(bridge.as_str()).filter(|bridge| !bridge.is_empty()));
        entries.push(checked("bridge", &nic.key, value)?);
        let (model, mac) = (nic.model.to_owned(), nic.mac.unwrap_or_default());
        response.nics.push(api::ImportedNic { key: nic.key, model, mac, network: nic.network });
    }
    response.entries.extend(entries.into_iter().map(|(key, value)| api::ConfigEntry { key, value }));
    response.warnings.extend(plan.warnings.into_iter().map(|warning| api::ImportWarning {
        r#type: warning.kind.name().to_owned(),
        key: warning.key,
        message: warning.message,
    }));
    Ok(response)
}

/// Rejects a bridge for a network that no NIC belongs to.
fn check_networks(plan: &Plan, request: &api::GetImportMetadataRequest) -> Result<(), Error> {
    let mut networks: Vec<&str> = plan.nics.iter().map(|nic| nic.network.as_str()).collect();
    networks.sort_unstable();
    networks.dedup();
    let Some(unknown) = request.bridges.keys().find(|name| !networks.contains(&name.as_str())) else {
        return Ok(());
    };
    let reason =
        format!("the VM has no network '{}'; its networks are: {}", excerpt(unknown), networks.join(", "));
    Err(Error::InvalidField { field: "bridges", reason })
}

/// An entry whose value contains this field of the request.
fn checked(field: &'static str, key: &str, value: String) -> Result<(String, String), Error> {
    keys::check(key, &value).map_err(|why| Error::InvalidField { field, reason: why.to_string() })?;
    Ok((key.to_owned(), value))
}
