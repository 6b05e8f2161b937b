//! `Transact`: converts a request to operations that are applied atomically.

use bytes::Bytes;
use config_store_core::{ConfigPath, Expect, Operation, Transaction};
use quorate_proto::config::v1::{TransactOperation, transact_operation as wire};

use crate::{error::Error, mount::Links};

/// Converts a request to a transaction.
///
/// # Errors
/// If an operation is empty or invalid, or the transaction violates its limits.
pub(crate) fn operation(operations: Vec<TransactOperation>, links: &Links) -> Result<Operation, Error> {
    let operations = operations.into_iter().enumerate().map(|(index, one)| {
        let problem = |problem: String| Error::TransactionOperation { index, problem };
        single(one, links).map_err(problem)
    });
    let transaction = Transaction::new(operations.collect::<Result<_, _>>()?).map_err(Error::Transaction)?;
    Ok(Operation::Transaction(transaction))
}

fn single(one: TransactOperation, links: &Links) -> Result<Operation, String> {
    Ok(match one.operation.ok_or("it is empty")? {
        wire::Operation::Put(put) => {
            let expect = expect(put.expected_version);
            Operation::Put { path: path(&links.through(&put.path))?, expect, content: put.content }
        }
        wire::Operation::Mkdir(mkdir) => Operation::Mkdir { path: path(&links.follow(&mkdir.path))? },
        wire::Operation::Rename(rename) => Operation::Rename {
            from: path(&links.through(&rename.from))?,
            to: path(&links.through(&rename.to))?,
            expect: rename.expected_version.map_or(Expect::Any, Expect::Version),
            no_replace: rename.no_replace,
        },
        wire::Operation::Delete(delete) => Operation::Delete {
            path: path(&links.through(&delete.path))?,
            expect: delete.expected_version.map_or(Expect::Any, Expect::Version),
        },
        wire::Operation::Check(check) => {
            let expect = check_expect(check.expected_version, &check.expected_sha256)?;
            Operation::Check { path: path(&links.follow(&check.path))?, expect }
        }
    })
}

fn path(text: &str) -> Result<ConfigPath, String> {
    text.parse().map_err(|error| format!("invalid path '{text}': {error}"))
}

/// The precondition for a version in a request. 0 requires that the entry does not exist.
pub(crate) fn expect(version: Option<u64>) -> Expect {
    match version {
        None => Expect::Any,
        Some(0) => Expect::Absent,
        Some(version) => Expect::Version(version),
    }
}

fn check_expect(version: Option<u64>, digest: &Bytes) -> Result<Expect, String> {
    match (version, digest.is_empty()) {
        (None, true) => Ok(Expect::Present),
        (Some(_), true) => Ok(expect(version)),
        (None, false) => match <[u8; 32]>::try_from(digest.as_ref()) {
            Ok(digest) => Ok(Expect::Digest(digest)),
            Err(_) => Err(format!("invalid SHA-256 digest: expected 32 bytes, got {}", digest.len())),
        },
        (Some(_), false) => Err("a check expects a version or a digest, not both".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(expected_version: Option<u64>, expected_sha256: &'static [u8]) -> TransactOperation {
        let (path, expected_sha256) = ("a".to_owned(), Bytes::from_static(expected_sha256));
        let check = wire::Check { path, expected_version, expected_sha256 };
        TransactOperation { operation: Some(wire::Operation::Check(check)) }
    }

    fn links() -> Links {
        Links("hp1".parse().expect("a name"))
    }

    fn expected(one: TransactOperation) -> Result<Expect, String> {
        match single(one, &links())? {
            Operation::Check { expect, .. } => Ok(expect),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn version_zero_expects_that_there_is_no_file() {
        assert_eq!(expect(Some(0)), Expect::Absent);
        assert_eq!(expect(Some(7)), Expect::Version(7));
        assert_eq!(expect(None), Expect::Any);
    }

    #[test]
    fn a_check_expects_existence_a_version_or_a_digest() {
        assert_eq!(expected(check(None, b"")), Ok(Expect::Present));
        assert_eq!(expected(check(Some(0), b"")), Ok(Expect::Absent));
        assert_eq!(expected(check(Some(9), b"")), Ok(Expect::Version(9)));
        assert_eq!(expected(check(None, &[7; 32])), Ok(Expect::Digest([7; 32])));
        assert!(expected(check(None, &[7; 31])).unwrap_err().contains("got 31"));
        assert!(expected(check(Some(9), &[7; 32])).unwrap_err().contains("not both"));
    }

    #[test]
    fn errors_name_the_invalid_operation() {
        let message = |operations| operation(operations, &links()).unwrap_err().to_string();
        assert!(message(vec![]).contains("invalid transaction"));
        let empty = TransactOperation { operation: None };
        assert!(message(vec![check(None, b""), empty]).contains("operation 1 of the transaction is invalid"));
        let mkdir = wire::Operation::Mkdir(wire::Mkdir { path: "/abs".to_owned() });
        assert!(message(vec![TransactOperation { operation: Some(mkdir) }]).contains("invalid path '/abs'"));
    }
}
