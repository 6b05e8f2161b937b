//! The privileges that the gateway cannot check, because they depend on what guestd finds in an archive or on a storage.

use quorate_daemon::status;
use quorate_formats::{
    access::{AccessControl, Permissions, Privilege},
    guest::VmConfig,
    users::USER_CFG,
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use crate::{error::Error, guests::Guests};

/// The permissions of the user of the current task. Root has all.
pub(crate) async fn current(guests: &Guests) -> Result<Permissions, Error> {
    of(guests, &quorate_task::user()).await
}

async fn of(guests: &Guests, user: &str) -> Result<Permissions, Error> {
    let file = guests.store.get(USER_CFG).await?.map(|file| file.content).unwrap_or_default();
    Ok(AccessControl::parse(&file).permissions(user))
}

/// The ACL path of a storage.
pub(crate) fn storage_path(storage: &str) -> String {
    format!("/storage/{storage}")
}

/// The rejection of the current user, in the gateway's form.
pub(crate) fn missing(subject: &str, path: &str, privilege: Privilege, remedy: &str) -> Error {
    let user = quorate_task::user();
    let message =
        format!("permission denied: {subject} needs {privilege} on {path}, which {user} lacks; {remedy}");
    let metadata = [("method", "Restore"), ("path", path), ("privilege", privilege.name())];
    status::error(Code::PermissionDenied, Reason::PermissionDenied, message, metadata).into()
}

/// Checks that the current user may allocate on a storage that the request does not name.
pub(crate) async fn check_space(guests: &Guests, storage: &str) -> Result<(), Error> {
    let (path, privilege) = (storage_path(storage), Privilege::DatastoreAllocateSpace);
    if current(guests).await?.has(&path, privilege) {
        return Ok(());
    }
    Err(missing("the default storage", &path, privilege, "name another storage in the request"))
}

/// Removes the snippets from a configuration, unless `caller` may change them.
pub(crate) async fn hide_snippets(
    guests: &Guests,
    caller: &str,
    vmid: Vmid,
    config: &mut VmConfig,
) -> Result<(), Error> {
    let user = quorate_task::Origin::user(caller, None);
    if !of(guests, &user).await?.has(&format!("/vms/{vmid}"), Privilege::VmConfigCloudinit) {
        config.remove("cicustom");
    }
    Ok(())
}
