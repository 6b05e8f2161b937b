//! The file in which a join or a separation records that it is under way.

use std::path::PathBuf;

use quorate_daemon::Root;
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Serialize, de::DeserializeOwned};
use tonic::Code;

use super::STATE_DIR;
use crate::{
    error::{Error, Result},
    files,
};

/// The journal of an operation that clusterd resumes after a crash.
pub trait Journal: Serialize + DeserializeOwned {
    /// The name of its file.
    const FILE: &str;
    /// The reason of the error for a file that cannot be parsed.
    const DAMAGED: Reason;

    /// The path of its file.
    #[must_use]
    fn path(root: &Root) -> PathBuf {
        root.state_dir(STATE_DIR).join(Self::FILE)
    }

    /// Writes the journal durably. It has no version marker, which counts as version 1.
    ///
    /// # Errors
    /// `FILE_NOT_WRITTEN`.
    fn write(&self, root: &Root) -> Result<()> {
        let text = serde_json::to_vec(self).expect("a journal has only texts and numbers");
        files::replace(&Self::path(root), &text, files::PRIVATE)
    }

    /// The journal, if the operation is under way.
    ///
    /// # Errors
    /// If the file is unreadable, damaged, or from a newer release.
    fn read(root: &Root) -> Result<Option<Self>> {
        let path = Self::path(root);
        let Some(text) = files::read(&path)? else { return Ok(None) };
        Format::V1.check(path.display(), &text)?;
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            Error::new(Code::DataLoss, Self::DAMAGED, format!("{} cannot be read: {error}", path.display()))
        })
    }

    /// Deletes the journal, if it exists.
    ///
    /// # Errors
    /// `FILE_NOT_WRITTEN`.
    fn remove(root: &Root) -> Result<()> {
        files::remove(&Self::path(root))
    }
}
