//! Who asks: the words in which a caller is written into the history of the tree.
//!
//! | words | who |
//! |---|---|
//! | `root@unix:4711/0` | a process of this node: its user, process id and user id |
//! | `node:hp2` | a node of the cluster with its certificate |
//! | `token:6f1c...` | the holder of a join token |
//! | `alice@pve` | a user who has logged in with a browser |
//!
//! The gateway knows who calls and says so in the header [`CALLER_HEADER`], which it takes from nobody. A daemon believes
//! it only from a process of its own user.
//!
//! While a daemon serves a call, that caller is the [`author`] of its writes to the config store.

use std::collections::BTreeMap;

use nix::unistd::{Uid, User};
use parking_lot::Mutex;
use tokio::{net::unix::UCred, task::futures::TaskLocalFuture};
use tonic::{Request, transport::server::UdsConnectInfo};

use crate::server::peer_credentials;

/// Header in which the gateway names the caller.
pub const CALLER_HEADER: &str = "quorate-caller";

/// Header in which the gateway says what the caller may see: [`PUBLIC`]; absent: everything.
pub const ACCESS_HEADER: &str = "quorate-access";
/// Nothing private: neither keys nor passwords, whoever asks.
pub const PUBLIC: &str = "public";

/// Header with which the gateway passes a call for the guest of an offline node to its own guestd. It grants nothing.
pub const OWNER_OFFLINE_HEADER: &str = "quorate-owner-offline";

/// Header with which the gateway limits `ConfigService.GetStatus` to the files that it lists, separated by commas. Only the
/// response's header of the same name is then set: their SHA-256 digests in hex, each followed by a comma. The digest of a missing
/// or empty file is omitted. Release 0.2.0 ignores it.
///
/// It is also the name of a file in the run directory. configd keeps the last request's header and its current result there, as
/// two lines.
pub const DIGESTS_HEADER: &str = "quorate-digests";

/// Names of users that are remembered: looking one up reads `/etc/passwd`, which is too much for every write.
const NAMES_MAX: usize = 64;
/// Names by user id, until there are too many.
static NAMES: Mutex<BTreeMap<u32, String>> = Mutex::new(BTreeMap::new());

/// The name of a user, or the number of one without a name.
fn user_name(uid: u32) -> String {
    let mut names = NAMES.lock();
    if let Some(name) = names.get(&uid) {
        return name.clone();
    }
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    let name = user.map_or_else(|| uid.to_string(), |user| user.name);
    if names.len() >= NAMES_MAX {
        names.clear();
    }
    names.insert(uid, name.clone());
    name
}

/// A local process.
#[must_use]
pub fn local(uid: u32, pid: Option<i32>) -> String {
    let user = user_name(uid);
    let pid = pid.map_or_else(|| "?".to_owned(), |pid| pid.to_string());
    format!("{user}@unix:{pid}/{uid}")
}

/// Who makes this call over a Unix socket; empty if that is not known.
#[must_use]
pub fn of<T>(request: &Request<T>) -> String {
    named(
        peer_credentials(request),
        request.metadata().get(CALLER_HEADER).and_then(|name| name.to_str().ok()),
    )
}

/// Like [`of`], for a request that has not been decoded yet.
pub(crate) fn of_http<B>(request: &http::Request<B>) -> String {
    let peer = request.extensions().get::<UdsConnectInfo>().and_then(|socket| socket.peer_cred);
    named(peer, request.headers().get(CALLER_HEADER).and_then(|name| name.to_str().ok()))
}

fn named(peer: Option<UCred>, claimed: Option<&str>) -> String {
    let Some(peer) = peer else { return String::new() };
    match claimed.filter(|name| !name.is_empty() && peer.uid() == nix::unistd::geteuid().as_raw()) {
        Some(name) => name.to_owned(),
        None => local(peer.uid(), peer.pid()),
    }
}

tokio::task_local! {
    static AUTHOR: String;
}

/// Runs a future whose writes to the config store are recorded under this name. A task that it spawns does not inherit the name.
pub fn as_author<F: Future>(name: String, future: F) -> TaskLocalFuture<String, F> {
    AUTHOR.scope(name, future)
}

/// The name under which the running code writes to the config store; empty for a daemon's own work.
#[must_use]
pub fn author() -> String {
    AUTHOR.try_with(String::clone).unwrap_or_default()
}

/// Names the current [`author`] in a request to this node's configd. The name grants nothing.
pub fn authored<T>(mut request: Request<T>) -> Request<T> {
    if let Some(name) = Some(author()).filter(|name| !name.is_empty()).and_then(|name| name.parse().ok()) {
        request.metadata_mut().insert(CALLER_HEADER, name);
    }
    request
}

/// The node that makes this call with its certificate; `None` for any other caller.
#[must_use]
pub fn node<T>(request: &Request<T>) -> Option<String> {
    of(request).strip_prefix("node:").map(str::to_owned)
}

/// Whether the caller may see and change what is private.
#[must_use]
pub fn sees_private<T>(request: &Request<T>) -> bool {
    request.metadata().get(ACCESS_HEADER).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_process_is_named_by_user_process_and_user_id() {
        assert_eq!(local(0, Some(4711)), "root@unix:4711/0");
        assert!(local(3_999_999_999, None).ends_with("@unix:?/3999999999"));
    }

    #[test]
    fn without_a_socket_nobody_is_named_whatever_the_header_says() {
        let mut request = Request::new(());
        request.metadata_mut().insert(CALLER_HEADER, "node:hp2".parse().expect("a value"));
        assert_eq!(of(&request), "");
    }

    #[tokio::test]
    async fn a_write_names_the_innermost_author_and_a_daemons_own_names_none() {
        let named = || authored(Request::new(())).metadata().get(CALLER_HEADER).cloned();
        let nested = as_author("node:hp2".to_owned(), as_author("al@pve".to_owned(), async { named() }));
        assert_eq!(nested.await.expect("a header"), "al@pve");
        assert_eq!([named(), as_author(String::new(), async { named() }).await], [None, None]);
    }
}
