//! Files that need not exist.

use std::io;

/// The result of an operation on a file or a directory; `None` if that does not exist.
///
/// # Errors
/// Every other error of the operation.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
