//! The precondition `quorate-guest: VMID/INCARNATION`, with which a request names a guest as its user has seen it.
//!
//! The gateway checks it when the call arrives. guestd checks it again under the guest lock, for which a call can wait.

use std::sync::Arc;

use http::HeaderMap;
use parking_lot::Mutex;
use quorate_types::Vmid;

tokio::task_local! {
    static SEEN: SeenGuests;
}

/// The incarnations that one request expects of guests. Its clones share them.
#[derive(Clone, Default)]
pub struct SeenGuests(Arc<Mutex<Vec<(Vmid, u64)>>>);

impl SeenGuests {
    /// The name of the header.
    pub const HEADER: &str = "quorate-guest";

    /// Parses the headers of a request; `None` if a value is invalid.
    #[must_use]
    pub fn parse(headers: &HeaderMap) -> Option<Vec<(Vmid, u64)>> {
        let parse = |text: &str| {
            let (vmid, incarnation) = text.trim().split_once('/')?;
            Some((Vmid::try_from(vmid.parse::<u32>().ok()?).ok()?, incarnation.parse().ok()?))
        };
        headers.get_all(Self::HEADER).iter().map(|value| parse(value.to_str().ok()?)).collect()
    }

    /// Those of a request. The gateway has already rejected an invalid header.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Self {
        Self(Arc::new(Mutex::new(Self::parse(headers).unwrap_or_default())))
    }

    /// Those of the request for which the running code works.
    #[must_use]
    pub fn current() -> Self {
        SEEN.try_with(Self::clone).unwrap_or_default()
    }

    /// Makes them the [current](Self::current) ones of a future.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        SEEN.scope(self, future)
    }

    /// The incarnation that is expected of a guest.
    #[must_use]
    pub fn incarnation(&self, vmid: Vmid) -> Option<u64> {
        self.0.lock().iter().find_map(|&(seen, incarnation)| (seen == vmid).then_some(incarnation))
    }

    /// Drops the expectation of a guest that the request itself has replaced.
    pub fn forget(&self, vmid: Vmid) {
        self.0.lock().retain(|(seen, _)| *seen != vmid);
    }
}
