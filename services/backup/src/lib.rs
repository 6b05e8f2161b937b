//! The backup worker: it carries out one request of the crate `quorate-backup` on restic repositories. See the README.
//!
//! | file | holds |
//! |---|---|
//! | `backend/` | the transports: a directory, restic's REST protocol, rclone |
//! | `storage.rs`, `cache.rs` | keys, the catalog and listings |
//! | `repository.rs`, `lock.rs`, `packer.rs` | reading, locking and appending to one repository |
//! | `save.rs`, `save_disk.rs`, `audit.rs` | backups, and the packs that they read back |
//! | `contents.rs`, `restore.rs`, `serve.rs` | files and disks of a backup |
//! | `restic.rs`, `gateway.rs`, `maintain.rs`, `rootfs.rs` | the work of stock restic |

mod audit;
mod backend;
mod cache;
mod contents;
mod gateway;
mod job;
mod lock;
mod maintain;
mod packer;
mod parallel;
mod process;
mod repository;
mod restic;
mod restore;
mod rootfs;
mod save;
mod save_disk;
mod serve;
mod storage;

use quorate_backup::{AnyOperation, Error, Request};
use serde_json::{Value, json};

use crate::storage::Storage;
pub use crate::{job::Job, process::main};

type Result<T, E = Error> = std::result::Result<T, E>;

/// Carries out a request in this process, on a thread that may block.
///
/// # Errors
/// The operation's.
pub fn run(Request { target, operation }: &Request, job: &Job) -> Result<Value> {
    let create = matches!(operation, AnyOperation::Connect(connect) if connect.create);
    let storage = &Storage::open(target, job, create)?;
    Ok(match operation {
        AnyOperation::Connect(_) => json!(storage.space()?),
        AnyOperation::List(list) => json!(storage.list(&list.prefix)?),
        AnyOperation::Save(save) => json!(save::save(storage, save)?),
        AnyOperation::Restore(restore) => json!(restore::restore(storage, restore)?),
        AnyOperation::RestoreTree(restore) => json!(rootfs::restore(storage, restore)?),
        AnyOperation::ReadTexts(read) => json!(contents::read_texts(storage, read)?),
        AnyOperation::Browse(browse) => json!(contents::browse(storage, browse)?),
        AnyOperation::Dump(dump) => json!(contents::dump(storage, dump)?),
        AnyOperation::Serve(serve) => json!(serve::serve(storage, serve)?),
        AnyOperation::Relabel(relabel) => json!(save::relabel(storage, relabel)?),
        AnyOperation::Forget(forget) => json!(maintain::forget(storage, forget)?),
        AnyOperation::Check(check) => json!(maintain::check(storage, check)?),
        AnyOperation::CopyTo(copy) => json!(maintain::copy(storage, copy)?),
    })
}
