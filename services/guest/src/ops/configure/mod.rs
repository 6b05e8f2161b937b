//! Changing a guest: its settings, and its conversion to a template.

pub(crate) mod boot_disk;
pub(crate) mod change;
pub(crate) mod container;
pub(crate) mod live_change;
mod live_limits;
pub(crate) mod password;
pub(crate) mod resolver;
pub(crate) mod view;
pub(crate) mod vm;

use std::sync::Arc;

use guestd_registry::engine;
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use self::change::change_config;
use crate::{
    admit::Caller,
    error::Error,
    guests::Guests,
    ops::disk::{
        import::{begin_imports, check_not_repeated, import_entries},
        templates::make_template,
        unlink,
    },
};

/// Changes a configuration, with the imports and the deletions of volumes that the request asks for.
pub(crate) async fn set_config(
    guests: &Arc<Guests>,
    vmid: Vmid,
    mut request: api::SetConfigRequest,
    abandoned: &CancellationToken,
) -> Result<api::SetConfigResponse, Error> {
    let doomed = if request.delete_volumes {
        unlink::Doomed::default()
    } else {
        unlink::volumes_to_delete(guests, vmid, &mut request).await?
    };
    let caller = Caller::user(request.skip_lock);
    let names = |volumes: Vec<VolumeId>| -> Vec<String> { volumes.iter().map(ToString::to_string).collect() };
    if request.delete_volumes {
        let api::SetConfigRequest { entries, delete, revert, digest, .. } = request;
        if !entries.is_empty() || !revert.is_empty() {
            let field = if entries.is_empty() { "revert" } else { "entries" };
            return Err(Error::invalid(field, "expected none with delete_volumes"));
        }
        let (digest, volumes) = unlink::delete_unused(guests, vmid, &delete, &digest, caller).await?;
        return Ok(api::SetConfigResponse { digest, deleted_volumes: names(volumes), ..Default::default() });
    }
    let imports = begin_imports(guests, vmid, &mut request, abandoned).await?;
    let plain = guests.volumes.journal.begin(vmid);
    let operation = imports.as_ref().map_or(&plain, |task| &task.operation);
    let changed = async {
        if let Some(task) = &imports {
            if request.digest.is_empty() {
                Box::pin(check_not_repeated(guests, task, &request.entries)).await?;
            }
            import_entries(guests, task, &mut request.entries).await?;
        }
        change_config(guests, operation, &request).await
    };
    let api::SetConfigResponse { pending, digest, mut warnings, .. } = match &imports {
        Some(task) => task.run(changed).await?,
        None => engine::run(guests, operation, changed).await?,
    };
    drop(imports);
    let (digest, volumes) = unlink::delete_detached(guests, vmid, &doomed.released, caller)
        .await?
        .unwrap_or((digest, Vec::new()));
    for kept in doomed.requested.iter().filter(|volume| !volumes.contains(volume)) {
        warnings.push(format!(
            "{kept} was not deleted: it is in use until the next start, and then kept as unused"
        ));
    }
    Ok(api::SetConfigResponse { pending, digest, warnings, deleted_volumes: names(volumes) })
}

/// Turns a guest into a template.
pub(crate) async fn convert_to_template(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::ConvertToTemplateRequest,
) -> Result<api::ConvertToTemplateResponse, Error> {
    if request.r#type() == api::GuestType::Container {
        let entry = api::ConfigEntry { key: "template".to_owned(), value: "1".to_owned() };
        let change = api::SetConfigRequest { entries: vec![entry], ..Default::default() };
        change::set_config(guests, vmid, &change).await?;
    } else {
        make_template(guests, vmid).await?;
    }
    Ok(api::ConvertToTemplateResponse {})
}
