//! Operations on the config store that take effect together or not at all.

use bytes::Bytes;
use quorate_proto::config::v1::{
    TransactOperation,
    transact_operation::{Check, Delete, Mkdir, Operation, Put, Rename},
};

/// Operations in the order in which they are applied. An expected version of 0 means that the path must not exist.
#[derive(Debug, Clone, Default)]
pub struct Transaction(Vec<Operation>);

impl Transaction {
    /// Maximum number of operations that configd accepts in one transaction.
    pub const MAX_OPERATIONS: usize = 256;

    /// Writes a file. Its directory must exist.
    pub fn put(&mut self, path: impl Into<String>, content: impl Into<Bytes>, expected: Option<u64>) {
        self.push(Operation::Put(Put {
            path: path.into(),
            content: content.into(),
            expected_version: expected,
        }));
    }

    /// Creates a directory. Its parent must exist, and the path must not.
    pub fn mkdir(&mut self, path: impl Into<String>) {
        self.push(Operation::Mkdir(Mkdir { path: path.into() }));
    }

    /// Renames an entry. The destination must not exist.
    pub fn rename(&mut self, from: impl Into<String>, to: impl Into<String>) {
        let (from, to) = (from.into(), to.into());
        self.push(Operation::Rename(Rename { from, to, expected_version: None, no_replace: true }));
    }

    /// Deletes a file or an empty directory.
    pub fn delete(&mut self, path: impl Into<String>, expected: Option<u64>) {
        self.push(Operation::Delete(Delete { path: path.into(), expected_version: expected }));
    }

    /// Fails the transaction unless the entry has this version.
    pub fn check(&mut self, path: impl Into<String>, version: u64) {
        self.push(Operation::Check(Check {
            path: path.into(),
            expected_version: Some(version),
            ..Check::default()
        }));
    }

    /// Adds any operation.
    pub fn push(&mut self, operation: Operation) {
        self.0.push(operation);
    }

    /// Adds the operations of `other` at the end.
    pub fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Splits off the first `count` operations, or all if there are fewer.
    #[must_use]
    pub fn take(&mut self, count: usize) -> Self {
        self.0.drain(..count.min(self.0.len())).collect()
    }

    /// The operations in wire format.
    #[must_use]
    pub fn into_operations(self) -> Vec<TransactOperation> {
        self.0.into_iter().map(|operation| TransactOperation { operation: Some(operation) }).collect()
    }
}

impl From<Vec<Operation>> for Transaction {
    fn from(operations: Vec<Operation>) -> Self {
        Self(operations)
    }
}

impl FromIterator<Operation> for Transaction {
    fn from_iter<I: IntoIterator<Item = Operation>>(operations: I) -> Self {
        Self(operations.into_iter().collect())
    }
}
