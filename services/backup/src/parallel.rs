//! The worker's threads.

use std::{panic::resume_unwind, sync::LazyLock, thread};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

use crate::Result;

/// Runs the HTTP connections. All other work is done by threads that block.
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("the process can start threads")
});

/// The threads for requests that mostly wait for a server.
pub(crate) const REQUESTS: usize = 16;

/// The threads for work on data. There are more than cores because some wait for I/O; the limit bounds their buffers.
pub(crate) fn workers() -> usize {
    (thread::available_parallelism().map_or(1, usize::from) + 2).clamp(4, 10)
}

/// Calls `work` for each item, with a state for each thread. After the first error it takes no more items.
pub(crate) fn for_each<T, S>(
    threads: usize,
    items: impl Iterator<Item = T> + Send,
    new_state: impl Fn() -> S + Sync,
    work: impl Fn(&mut S, T) -> Result<()> + Sync,
) -> Result<()> {
    let threads = threads.min(items.size_hint().1.unwrap_or(usize::MAX));
    let (items, failure) = (Mutex::new(items.fuse()), Mutex::new(None));
    let run = || {
        let mut state = new_state();
        while failure.lock().is_none() {
            let Some(item) = items.lock().next() else { break };
            if let Err(error) = work(&mut state, item) {
                failure.lock().get_or_insert(error);
            }
        }
    };
    thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(run)).collect();
        run();
        others.into_iter().for_each(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic)));
    });
    failure.into_inner().map_or(Ok(()), Err)
}
