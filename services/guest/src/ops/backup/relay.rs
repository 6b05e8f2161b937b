//! Passes an archive from the thread that produces it to the one that stores it. The latter can block for ever on a hung
//! storage. The producer then fails instead, and so releases the container's file systems.

use std::{
    io::{self, Write},
    pin::pin,
};

use tokio::{runtime::Handle, sync::mpsc};
use tokio_util::sync::CancellationToken;

use crate::error::Error;

/// The chunks that the storage may be behind.
const CAPACITY: usize = 16;

/// The storing end. The archive ends when the [`Relay`] is dropped.
pub(crate) type Chunks = mpsc::Receiver<Vec<u8>>;

/// The producing end, for a thread that has entered the runtime and may block.
pub(crate) struct Relay {
    chunks: mpsc::Sender<Vec<u8>>,
    stopped: CancellationToken,
}

impl Write for Relay {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.stopped.run_until_cancelled(self.chunks.send(bytes.to_vec()));
        match Handle::current().block_on(sent) {
            Some(Ok(())) => Ok(bytes.len()),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs both ends. The producer always runs to its end; the error is that of the end which failed first.
pub(crate) async fn run<P, S>(
    produce: impl FnOnce(Relay) -> P,
    store: impl FnOnce(Chunks) -> S,
) -> Result<(), Error>
where
    P: Future<Output = Result<(), Error>>,
    S: Future<Output = Result<(), Error>>,
{
    let ((sender, chunks), stopped) = (mpsc::channel(CAPACITY), CancellationToken::new());
    let _stop = stopped.clone().drop_guard();
    let mut producing = pin!(produce(Relay { chunks: sender, stopped: stopped.clone() }));
    let mut storing = pin!(store(chunks));
    tokio::select! {
        produced = &mut producing => {
            produced?;
            storing.await
        }
        stored = &mut storing => {
            stopped.cancel();
            let produced = producing.await;
            stored.and(produced)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::error::{RegistryError, VolumeError};
    use guestd_volumes::blocking;

    #[tokio::test]
    async fn the_producer_ends_although_the_storing_thread_never_does() {
        let (failure, blocked) = (&Cell::new(None), &Cell::new(None));
        let produce = move |mut relay: Relay| async move {
            let copied = blocking(move || io::copy(&mut io::repeat(7), &mut relay)).await;
            failure.set(copied.err().map(|error| error.kind()));
            Ok(())
        };
        let store = move |mut chunks: Chunks| async move {
            assert_eq!(chunks.recv().await.unwrap()[0], 7);
            blocked.set(Some(chunks));
            Err(VolumeError::StorageHung { name: "nas".to_owned(), reason: "it is offline".to_owned() }
                .into())
        };
        assert!(matches!(
            run(produce, store).await,
            Err(Error::Registry(RegistryError::Volume(VolumeError::StorageHung { .. })))
        ));
        assert_eq!(failure.get(), Some(io::ErrorKind::BrokenPipe));
    }
}
