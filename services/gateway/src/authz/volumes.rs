//! The requirements of calls that name a volume. The daemon validates the ID; here it only has to be attributed to a storage and a guest.

use quorate_formats::{
    access::Privilege::{
        self, DatastoreAllocate, DatastoreAllocateSpace, DatastoreAllocateTemplate, DatastoreAudit,
        SysAccessNetwork, VmAudit, VmBackup, VmClone, VmConfigDisk,
    },
    content::{FileId, FileType},
    guest::{VolumeId, volume},
};
use quorate_proto::guest::v1 as api;

use super::requirements::{Condition, Requirements, guest_path, node_path, storage_path};

/// Any one of these privileges lets a caller see a storage and use its ISO images and templates.
pub(super) const USE_STORAGE: &[Privilege] =
    &[DatastoreAudit, DatastoreAllocateSpace, DatastoreAllocate, DatastoreAllocateTemplate];

/// The ACL path of a volume's storage. That of a host path is `/storage`; daemons accept none from a user.
fn storage_path_of(volume_id: &str) -> String {
    volume::storage_of(volume_id).map_or_else(|| "/storage".to_owned(), storage_path)
}

/// The guest whose archive this is: `STORAGE:backup/vzdump-TYPE-VMID-TIME`.
pub(super) fn archive_owner(volume_id: &str) -> Option<u32> {
    let file = volume_id.parse::<FileId>().ok().filter(|file| file.kind() == FileType::Backup)?;
    file.name().strip_prefix("vzdump-")?.split('-').nth(1)?.parse().ok()
}

fn disk_owner(volume_id: &str) -> Option<u32> {
    Some(volume_id.parse::<VolumeId>().ok()?.owner()?.get())
}

/// The condition for seeing a guest's volume or archive on a storage that the caller may use.
pub(super) fn visibility(volume_id: &str, owner: u32) -> Condition {
    Condition::on(guest_path(owner), &[VmAudit, VmBackup, VmConfigDisk])
        .or(storage_path_of(volume_id), &[DatastoreAllocate])
}

/// Requires the privileges to read a volume's metadata.
fn inspect(volume_id: &str, required: &mut Requirements) {
    required.on(storage_path_of(volume_id), USE_STORAGE);
    if let Some(owner) = archive_owner(volume_id).or_else(|| disk_owner(volume_id)) {
        required.add(visibility(volume_id, owner));
    }
}

/// Requires the privileges to read an ISO image, a template, an image for import, or a guest's disk. Any other file, such as a
/// snippet, may hold another tenant's secrets.
pub(super) fn read(volume_id: &str, required: &mut Requirements) {
    let storage = storage_path_of(volume_id);
    let shared = [FileType::Iso, FileType::Template, FileType::Import];
    match disk_owner(volume_id) {
        Some(owner) => required.guest(owner, &[VmClone]),
        None if volume_id.parse::<FileId>().is_ok_and(|file| shared.contains(&file.kind())) => {
            required.on(storage, USE_STORAGE);
        }
        None => required.on(storage, &[DatastoreAllocate]),
    }
}

/// Requires the privileges to restore or delete an archive. Any other volume is reserved for the storage's administrator.
pub(super) fn archive(volume_id: &str, required: &mut Requirements) {
    archives(storage_path_of(volume_id), archive_owner(volume_id), required);
}

/// Requires the privileges for the archives of one guest on the storage with this ACL path, or for those of any guest.
fn archives(storage: String, owner: Option<u32>, required: &mut Requirements) {
    let Some(owner) = owner else { return required.on(storage, &[DatastoreAllocate]) };
    required.on(storage.clone(), &[DatastoreAllocateSpace, DatastoreAllocate]);
    required.add(Condition::on(guest_path(owner), &[VmBackup]).or(storage, &[DatastoreAllocate]));
}

pub(super) fn get_volume(request: api::GetVolumeRequest, required: &mut Requirements) {
    inspect(&request.volume_id, required);
}

pub(super) fn get_content(request: api::GetContentRequest, required: &mut Requirements) {
    inspect(&request.volume_id, required);
}

pub(super) fn import_metadata(request: api::GetImportMetadataRequest, required: &mut Requirements) {
    inspect(&request.source, required);
}

pub(super) fn update_content(request: api::UpdateContentRequest, required: &mut Requirements) {
    archive(&request.volume_id, required);
}

pub(super) fn archive_config(request: api::GetArchiveConfigRequest, required: &mut Requirements) {
    archive(&request.archive, required);
}

pub(super) fn list_backup_files(request: api::ListBackupFilesRequest, required: &mut Requirements) {
    archive(&request.archive, required);
}

pub(super) fn read_backup_file(request: api::ReadBackupFileRequest, required: &mut Requirements) {
    archive(&request.archive, required);
}

pub(super) fn plan_prune(request: api::PlanPruneRequest, required: &mut Requirements) {
    required.on(storage_path(&request.options.unwrap_or_default().storage), USE_STORAGE);
}

/// Requires the same privileges as deleting each of the archives.
pub(super) fn prune(request: api::PruneArchivesRequest, required: &mut Requirements) {
    let options = request.options.unwrap_or_default();
    archives(storage_path(&options.storage), (options.vmid != 0).then_some(options.vmid), required);
}

pub(super) fn delete(request: api::DeleteContentRequest, required: &mut Requirements) {
    archive(&request.volume_id, required);
    if request.force {
        required.on(storage_path_of(&request.volume_id), &[DatastoreAllocate]);
    }
}

pub(super) fn allocate(request: api::AllocateVolumeRequest, required: &mut Requirements) {
    required.allocate_space(&request.storage);
    let storage = storage_path(&request.storage);
    required.add(Condition::on(guest_path(request.vmid), &[VmConfigDisk]).or(storage, &[DatastoreAllocate]));
}

fn new_file(file: Option<api::NewFile>, required: &mut Requirements) {
    let file = file.unwrap_or_default();
    required.on(storage_path(&file.storage), &[DatastoreAllocateTemplate]);
    // A snippet runs as root in every guest that uses it.
    if file.content == FileType::Snippet.name() {
        required.on(storage_path(&file.storage), &[DatastoreAllocate]);
    }
}

pub(super) fn upload(request: api::UploadContentRequest, required: &mut Requirements) {
    new_file(request.file, required);
}

pub(super) fn download(request: api::DownloadContentRequest, required: &mut Requirements) {
    new_file(request.file, required);
    required.on(node_path(&required.node), &[SysAccessNetwork]);
}
