//! The connections of a port, in three pools that cannot take capacity from each other.
//!
//! | pool | a connection enters it | grouped by |
//! |---|---|---|
//! | anonymous | when it is accepted | address |
//! | users | with its first call that has a valid session or join token | user or token |
//! | members | after a handshake with a certificate of the cluster's CA | address |
//!
//! A full pool never rejects: it evicts from its largest group, idle and old connections first. So the port always accepts, and
//! the client that holds the most connections loses one to make room.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::limits::{
    ANONYMOUS_CALLS, ANONYMOUS_PER_ADDRESS, Limits, VERIFICATIONS, VERIFICATIONS_PER_ADDRESS,
};
use crate::{auth::throttle::network, error::Error};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Anonymous,
    User,
    Member,
}

/// All connections of a port. Cheap to clone.
#[derive(Clone)]
pub struct Connections {
    limits: Limits,
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    /// Indexed by [`Class`].
    pools: [Pool; 3],
    /// Credential checks in progress, by address.
    verifications: BTreeMap<IpAddr, usize>,
}

#[derive(Default)]
struct Pool {
    groups: BTreeMap<String, Vec<Arc<Connection>>>,
    len: usize,
}

/// The state of one connection. Each of its requests carries it as an extension.
pub struct Connection {
    all: Connections,
    address: IpAddr,
    evicted: CancellationToken,
    anonymous_calls: Semaphore,
    /// Locked after the table, never before.
    usage: Mutex<Usage>,
}

struct Usage {
    /// Pool and group; `None` once the connection is evicted or closed.
    place: Option<(Class, String)>,
    has_request: bool,
    /// Authenticated calls in progress.
    running: usize,
    /// When the last authenticated call ended, or the connection was accepted.
    last: Instant,
}

/// Keeps a connection in its pool until it is dropped.
pub struct Slot(Arc<Connection>);

/// An authenticated call in progress; its connection is not idle.
pub struct RunningCall(Arc<Connection>);

/// A credential check in progress.
pub struct Verification(Arc<Connection>);

impl Connections {
    /// Empty pools.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, table: Arc::default() }
    }

    /// Registers an accepted connection as anonymous, evicting another one if necessary.
    #[must_use]
    pub fn accept(&self, address: IpAddr) -> Slot {
        let connection = Arc::new(Connection {
            all: self.clone(),
            address: network(address),
            evicted: CancellationToken::new(),
            anonymous_calls: Semaphore::new(ANONYMOUS_CALLS),
            usage: Mutex::new(Usage { place: None, has_request: false, running: 0, last: Instant::now() }),
        });
        self.table.lock().insert(&connection, Class::Anonymous, connection.address.to_string());
        Slot(connection)
    }
}

impl Table {
    fn insert(&mut self, connection: &Arc<Connection>, class: Class, group: String) {
        let limits = &connection.all.limits;
        let (capacity, share) = match class {
            Class::Anonymous => (limits.anonymous, ANONYMOUS_PER_ADDRESS),
            Class::User => (limits.users, limits.users),
            Class::Member => (limits.members, limits.members),
        };
        if let Some(victim) = self.pools[class as usize].victim(&group, capacity, share) {
            tracing::debug!(address = %victim.address, ?class, capacity, "too many connections: closing one");
            self.remove(&victim);
            victim.evicted.cancel();
        }
        let pool = &mut self.pools[class as usize];
        pool.groups.entry(group.clone()).or_default().push(connection.clone());
        pool.len += 1;
        connection.usage.lock().place = Some((class, group));
    }

    fn remove(&mut self, connection: &Arc<Connection>) {
        let Some((class, name)) = connection.usage.lock().place.take() else { return };
        let pool = &mut self.pools[class as usize];
        let Some(group) = pool.groups.get_mut(&name) else { return };
        group.retain(|other| !Arc::ptr_eq(other, connection));
        pool.len -= 1;
        if group.is_empty() {
            pool.groups.remove(&name);
        }
    }
}

impl Pool {
    /// The connection that must close before `group` gets another one.
    fn victim(&self, group: &str, capacity: usize, share: usize) -> Option<Arc<Connection>> {
        let candidates: Vec<_> = match self.groups.get(group) {
            Some(own) if own.len() >= share => own.iter().collect(),
            _ if self.len >= capacity => {
                let largest = self.groups.values().map(Vec::len).max()?;
                self.groups.values().filter(|group| group.len() == largest).flatten().collect()
            }
            _ => return None,
        };
        let rank = |connection: &&Arc<Connection>| {
            let usage = connection.usage.lock();
            (usage.running > 0, usage.last)
        };
        candidates.into_iter().min_by_key(rank).cloned()
    }
}

impl Slot {
    /// The connection in this slot.
    #[must_use]
    pub fn connection(&self) -> &Arc<Connection> {
        &self.0
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.all.table.lock().remove(&self.0);
    }
}

impl Connection {
    fn class(&self) -> Option<Class> {
        self.usage.lock().place.as_ref().map(|(class, _)| *class)
    }

    /// Moves an anonymous connection to another pool; any other stays where it is.
    fn promote(self: &Arc<Self>, class: Class, group: &str) {
        let mut table = self.all.table.lock();
        if self.class() == Some(Class::Anonymous) {
            table.remove(self);
            table.insert(self, class, group.to_owned());
        }
    }

    /// Records that the peer presented a certificate of the cluster's CA.
    pub fn promote_to_member(self: &Arc<Self>) {
        self.promote(Class::Member, &self.address.to_string());
    }

    /// Whether the connection is in the members' pool.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.class() == Some(Class::Member)
    }

    /// Records that a request arrived.
    pub fn note_request(&self) {
        self.usage.lock().has_request = true;
    }

    /// Records a call that was authenticated as `caller`.
    #[must_use]
    pub fn begin_call(self: &Arc<Self>, caller: &str) -> RunningCall {
        self.promote(Class::User, caller);
        self.usage.lock().running += 1;
        RunningCall(self.clone())
    }

    /// Admits a call without credentials.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED, reason `TOO_MANY_CALLS`.
    pub fn begin_anonymous_call(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.anonymous_calls.try_acquire().map_err(|_| too_many("on one connection", ANONYMOUS_CALLS))
    }

    /// Admits a credential check; `None` if the connection has authenticated before and needs no admission.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED, reason `TOO_MANY_CALLS`.
    pub fn begin_verification(self: &Arc<Self>) -> Result<Option<Verification>, Error> {
        if matches!(self.class(), Some(Class::User | Class::Member)) {
            return Ok(None);
        }
        let verifications = &mut self.all.table.lock().verifications;
        if verifications.get(&self.address).is_some_and(|own| *own >= VERIFICATIONS_PER_ADDRESS) {
            return Err(too_many("from one address", VERIFICATIONS_PER_ADDRESS));
        }
        if verifications.values().sum::<usize>() >= VERIFICATIONS {
            return Err(too_many("on one node", VERIFICATIONS));
        }
        *verifications.entry(self.address).or_default() += 1;
        Ok(Some(Verification(self.clone())))
    }

    /// Returns when another connection has taken this one's place.
    pub async fn evicted(&self) {
        self.evicted.cancelled().await;
    }

    /// Returns when the connection has missed a deadline and should be asked to close. Members have no deadlines.
    pub async fn expired(&self) {
        if self.is_member() {
            return std::future::pending().await;
        }
        let start = Instant::now();
        sleep(self.all.limits.first_request).await;
        if self.usage.lock().has_request {
            self.idle_for(self.all.limits.idle, start).await;
        }
    }

    /// Returns when a connection that was asked to close has had enough time to do so.
    pub async fn grace_ended(&self) {
        // Without a request there is nothing to finish, except one that crosses the GOAWAY frame.
        let has_request = self.usage.lock().has_request;
        let grace = self.all.limits.grace;
        self.idle_for(if has_request { grace } else { grace / 10 }, Instant::now()).await;
    }

    /// Returns when no authenticated call has run for `limit`, counted from `start` at the earliest.
    async fn idle_for(&self, limit: Duration, start: Instant) {
        loop {
            let end = {
                let usage = self.usage.lock();
                let since = if usage.running > 0 { Instant::now() } else { usage.last.max(start) };
                since + limit
            };
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}

fn too_many(scope: &'static str, limit: usize) -> Error {
    Error::TooManyCalls { scope, limit }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.running -= 1;
        usage.last = Instant::now();
    }
}

impl Drop for Verification {
    fn drop(&mut self) {
        let verifications = &mut self.0.all.table.lock().verifications;
        let Some(count) = verifications.get_mut(&self.0.address) else { return };
        *count -= 1;
        if *count == 0 {
            verifications.remove(&self.0.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt as _;

    use super::*;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(0x0a00_0000 + u32::try_from(number).unwrap()).into()
    }

    fn is_evicted(slot: &Slot) -> bool {
        slot.0.evicted.is_cancelled()
    }

    fn connections(pool: u64) -> Connections {
        Connections::new(Limits::for_descriptors(4 * pool))
    }

    #[test]
    fn an_address_over_its_share_loses_its_oldest_connection() {
        let all = connections(512);
        let other = all.accept(address(1));
        let own: Vec<Slot> = (0..=ANONYMOUS_PER_ADDRESS).map(|_| all.accept(address(2))).collect();

        assert!(is_evicted(&own[0]) && !own[1..].iter().any(is_evicted) && !is_evicted(&other));
        drop((own, other));
        assert!(all.table.lock().pools.iter().all(|pool| pool.len == 0 && pool.groups.is_empty()));
    }

    #[test]
    fn a_full_pool_evicts_from_its_largest_group() {
        let all = connections(8);
        let single = all.accept(address(1));
        let flood: Vec<Slot> = (0..100).map(|number| all.accept(address(2 + number % 3))).collect();

        assert!(!is_evicted(&single));
        assert_eq!(flood.iter().filter(|slot| !is_evicted(slot)).count(), 7);
    }

    #[test]
    fn anonymous_connections_evict_neither_users_nor_members() {
        let all = connections(8);
        let (user, member) = (all.accept(address(1)), all.accept(address(1)));
        drop(user.0.begin_call("alice@pve"));
        member.0.promote_to_member();

        let _flood: Vec<Slot> = (0..1000).map(|number| all.accept(address(number))).collect();

        assert!(!is_evicted(&user) && !is_evicted(&member));
    }

    #[test]
    fn a_user_with_many_connections_evicts_only_its_own_idle_ones() {
        let all = connections(8);
        let log_in = |user| {
            let slot = all.accept(address(1));
            let call = slot.0.begin_call(user);
            (slot, call)
        };
        let (alice, _) = log_in("alice@pve");
        let (busy, _call) = log_in("bob@pve");

        let idle: Vec<Slot> = (0..100).map(|_| log_in("bob@pve").0).collect();

        assert!(!is_evicted(&alice) && !is_evicted(&busy));
        assert_eq!(idle.iter().filter(|slot| !is_evicted(slot)).count(), 6);
    }

    #[test]
    fn credential_checks_are_limited_per_address_and_in_total() {
        let all = connections(512);
        let begin = |number| all.accept(address(number)).0.begin_verification();
        let mut held: Vec<_> = (0..VERIFICATIONS_PER_ADDRESS).map(|_| begin(0).unwrap()).collect();
        assert!(begin(0).is_err());
        held.extend((held.len()..VERIFICATIONS).map(|number| begin(number).unwrap()));
        assert!(begin(1).is_err());

        let user = all.accept(address(0));
        drop(user.0.begin_call("alice@pve"));
        assert!(user.0.begin_verification().is_ok(), "an authenticated connection is exempt");
        drop(held);
        assert!(all.table.lock().verifications.is_empty());
    }

    #[tokio::test]
    async fn only_authenticated_calls_and_membership_keep_a_connection_open() {
        let brief = Duration::from_millis(20);
        let all =
            Connections::new(Limits { first_request: brief, idle: brief, ..Limits::for_descriptors(64) });
        let [anonymous, user, member] = [1, 2, 3].map(|number| all.accept(address(number)));
        anonymous.0.note_request();
        user.0.note_request();
        let call = user.0.begin_call("alice@pve");
        member.0.promote_to_member();
        let (mut user_expired, mut member_expired) =
            (Box::pin(user.0.expired()), Box::pin(member.0.expired()));

        anonymous.0.expired().await;

        assert!(tokio::time::timeout(5 * brief, &mut user_expired).await.is_err());
        assert!((&mut member_expired).now_or_never().is_none());
        drop(call);
        user_expired.await;
        assert!(member_expired.now_or_never().is_none());
    }

    #[test]
    fn an_ipv6_network_is_one_host() {
        let host = |text: &str| network(text.parse().unwrap());
        assert_eq!(host("2001:db8::1"), host("2001:db8::ffff:1"));
        assert_ne!(host("2001:db8:0:1::1"), host("2001:db8::1"));
        assert_eq!(host("::ffff:192.0.2.7"), host("192.0.2.7"));
    }
}
