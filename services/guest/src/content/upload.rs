//! An upload. One chunk is in memory at a time; HTTP/2 flow control holds the sender back.

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _};
use quorate_proto::guest::v1::{UploadContentRequest, UploadContentResponse};
use tonic::Status;

use super::incoming::{Incoming, Verifier};
use crate::{access::Access, error::Error, guests::Guests};

/// The longest wait for a message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Stores the file of a request stream.
pub(crate) async fn upload(
    guests: &Arc<Guests>,
    mut messages: impl Stream<Item = Result<UploadContentRequest, Status>> + Unpin,
    access: Access,
) -> Result<UploadContentResponse, Error> {
    let invalid = |reason: String| Error::InvalidField { field: "file", reason };
    let mut first = next(&mut messages).await.map_err(invalid)?;
    let new = first.file.take().ok_or_else(|| invalid("the first message must name the file".to_owned()))?;
    let (mut incoming, verifier) = Incoming::begin(guests, &new, access).await?;
    let received = receive(&mut incoming, verifier, first, &mut messages).await;
    let (content, checksum) = incoming.finish(received).await?;
    Ok(UploadContentResponse { content: Some(content), checksum })
}

async fn receive(
    incoming: &mut Incoming,
    mut verifier: Verifier,
    mut message: UploadContentRequest,
    messages: &mut (impl Stream<Item = Result<UploadContentRequest, Status>> + Unpin),
) -> Result<String, Error> {
    let (announced, mut bytes) = (message.file_bytes, 0);
    incoming.check_space(announced.unwrap_or(0)).await?;
    loop {
        bytes += message.data.len() as u64;
        if let Some(announced) = announced.filter(|size| bytes > *size || (message.complete && bytes < *size))
        {
            return Err(incoming.failed(format!("{bytes} bytes arrived, but {announced} were announced")));
        }
        let ((), written) =
            tokio::join!(verifier.update(message.data.clone()), incoming.write(message.data.clone()));
        written?;
        if message.complete {
            verifier.require(&message.checksum)?;
            return verifier.finish();
        }
        message = next(messages).await.map_err(|reason| incoming.failed(reason))?;
    }
}

async fn next(
    messages: &mut (impl Stream<Item = Result<UploadContentRequest, Status>> + Unpin),
) -> Result<UploadContentRequest, String> {
    match tokio::time::timeout(IDLE_TIMEOUT, messages.next()).await {
        Ok(Some(Ok(message))) => Ok(message),
        Ok(Some(Err(status))) => Err(format!("the upload was interrupted: {}", status.message())),
        Ok(None) => Err("the upload ended before its last message".to_owned()),
        Err(_) => Err(format!("no data arrived for {} s", IDLE_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use quorate_proto::guest::v1::NewFile;
    use quorate_types::Reason;

    use super::*;

    #[tokio::test]
    async fn a_rejected_upload_has_its_reason_and_leaves_no_file() {
        let configd = crate::testing::FakeStore::default();
        configd.put("storage.cfg", "dir: local\n\tpath /vz\n\tcontent iso,snippets,vztmpl\n");
        let (root, guests) = crate::testing::guests("hp1", &configd);
        let file = NewFile {
            storage: "local".into(),
            content: "iso".into(),
            filename: "a.iso".into(),
            ..NewFile::default()
        };
        let whole = UploadContentRequest {
            file: Some(file.clone()),
            data: Bytes::from("abc"),
            complete: true,
            ..Default::default()
        };
        let with = |file| UploadContentRequest { file: Some(file), ..whole.clone() };
        let named = |content: &str, filename: &str| {
            with(NewFile { content: content.into(), filename: filename.into(), ..file.clone() })
        };
        let send =
            async |message, access| upload(&guests, futures_util::stream::iter([Ok(message)]), access).await;

        for (message, reason) in [
            (UploadContentRequest { complete: false, ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(2), ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(4), ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(u64::MAX), ..whole.clone() }, Reason::StorageFull),
            (UploadContentRequest { checksum: "0".repeat(64), ..whole.clone() }, Reason::ChecksumMismatch),
            (with(NewFile { checksum: "0".into(), ..file.clone() }), Reason::FieldInvalid),
            (with(NewFile { filename: "../a".into(), ..file.clone() }), Reason::VolumeInvalid),
            (with(NewFile { executable: true, ..file.clone() }), Reason::FieldInvalid),
            (named("import", "a.raw"), Reason::StorageUnusable),
            (named("snippets", "a.py"), Reason::OperatorOnly),
            (named("vztmpl", "a.tar"), Reason::OperatorOnly),
        ] {
            let status = Status::from(send(message, Access::Session).await.unwrap_err());
            assert_eq!(quorate_daemon::status::reason_of(&status), Some(reason), "{status}");
        }
        let count = |directory: &str| fs::read_dir(root.path().join(directory)).unwrap().count();
        assert_eq!([count("vz/template/iso"), count("var/lib/quorate/guestd/transfers")], [0, 0]);

        let stored = send(whole.clone(), Access::Session).await.unwrap();
        assert!(stored.checksum.starts_with("ba7816bf"), "the SHA-256 of 'abc'");
        assert_eq!(fs::read(stored.content.unwrap().path).unwrap(), b"abc");
        assert!(matches!(send(whole.clone(), Access::Full).await, Err(Error::VolumeExists(_))));
        guests.delete_content("local:iso/a.iso", false, Access::Session).await.unwrap();

        for (content, filename) in [("snippets", "a.py"), ("vztmpl", "a.tar")] {
            let stored = send(named(content, filename), Access::Full).await.unwrap().content.unwrap();
            let denied = guests.delete_content(&stored.volume_id, false, Access::Session).await;
            assert!(matches!(denied, Err(Error::OperatorOnly(_))), "{content}");
            guests.delete_content(&stored.volume_id, false, Access::Full).await.unwrap();
        }
    }
}
