//! An upload. One chunk is in memory at a time; HTTP/2 flow control holds the sender back.

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _};
use quorate_proto::guest::v1::{UploadContentRequest, UploadContentResponse};
use tonic::Status;

use super::{
    Authorize,
    incoming::{Incoming, Verifier},
};
use crate::{Contents, Error};

/// The longest wait for a message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Stores the file of a request stream.
pub async fn upload(
    contents: &Arc<Contents>,
    mut messages: impl Stream<Item = Result<UploadContentRequest, Status>> + Unpin,
    authorize: Authorize<'_>,
) -> Result<UploadContentResponse, Error> {
    let invalid = |reason: String| Error::InvalidField { field: "file", reason };
    let mut first = next(&mut messages).await.map_err(invalid)?;
    let new = first.file.take().ok_or_else(|| invalid("the first message must name the file".to_owned()))?;
    let (mut incoming, verifier) = Incoming::begin(contents, &new, authorize).await?;
    let shortage = incoming.watch_space();
    let received = tokio::select! {
        received = receive(&mut incoming, verifier, first, &mut messages) => received,
        shortage = shortage => Err(shortage),
    };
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
