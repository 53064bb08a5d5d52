//! Shares a limited number of connections fairly among clients. PURE.
//!
//! There is no default limit per client while slots are free, because thousands of nsqds may share one address behind a
//! NAT or a proxy. Once all slots are taken, the first of these makes room for a new connection:
//!
//! 1. The *idle* connection that has waited longest for its next request, whoever owns it. go-nsq keeps one for each
//!    consumer between its polls, and opens another if it is closed.
//! 2. An *unused* connection, which has not completed the head of a request, although it has had the time. Otherwise, many
//!    addresses with one such connection each could lock out everybody else.
//! 3. A newer unused connection of a client that has more connections. Otherwise, a client that keeps reconnecting could
//!    evict all other connections before their first request.
//! 4. A connection of the client that has the most. So however many connections some clients open, others are served.
//!
//! A client reconnects as soon as it has its last response, which is before the member sees the close. So a connection that is
//! known to be *closing*, from `Connection: close`, does not count towards the limit per client, up to as many as the limit
//! itself. A client that closes without saying so can still be refused at exactly its limit. Step 3 also excuses a few closing
//! connections of the connecting client: step 1 would close them, but the client can reconnect before they are marked as idle.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use foldhash::HashMap;

/// The part of an IPv6 address that identifies a client: a host can use all addresses of its /64.
const IPV6_PREFIX_MASK: u128 = !0 << 64;

/// Time for a TLS handshake and the first request, even over a slow network.
const FIRST_REQUEST_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How many closing connections of the connecting client step 3 excuses. A worker thread that is preempted after writing a
/// response has not marked that connection as idle yet, so this must be at least the number of a member's workers.
pub(crate) const MAX_EXCUSED_CLOSING: usize = 8;

/// The connections of all clients. `T` is a handle that closes a connection.
#[derive(Debug)]
pub(super) struct FairShare<T> {
    max_connections: usize,
    max_per_client: usize,
    /// Connections without the complete head of a request, and since when that head is awaited.
    unused: ConnectionsByClient<(Instant, T)>,
    used: ConnectionsByClient<T>,
    idle: IdleConnections,
    /// The used connections that end with their current response.
    closing: ConnectionsByClient<()>,
    /// Open connections, including evicted ones that have not ended yet.
    open: usize,
    evicted: usize,
    next_id: u64,
}

/// What happens to a new connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AdmitDecision<T> {
    /// The connection is admitted with this id.
    Admitted(u64),
    /// The connection is admitted once the evicted connection has ended.
    Evict(Eviction<T>),
    /// The connection has to wait for an evicted connection, which is about to end.
    WaitForEviction,
    /// No connection may be evicted for this one, so it has to wait, or is refused at the HTTP port.
    Full,
    /// The client is at its own limit, or no other client has enough connections to give one up.
    Refused(ClientUsage),
}

/// A connection that has to end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Eviction<T> {
    /// It is between two requests.
    Idle(T),
    /// It is unused, or belongs to this client, which has the most connections.
    Displaced(T, ClientUsage),
}

/// Returns the key that identifies a client: its IPv4 address, or the /64 prefix of its IPv6 address.
pub(crate) fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & IPV6_PREFIX_MASK))
        }
        address => address,
    }
}

impl<T> FairShare<T> {
    pub(super) fn new(max_connections: usize, max_per_client: usize) -> FairShare<T> {
        FairShare {
            max_connections,
            max_per_client,
            unused: ConnectionsByClient::new(),
            used: ConnectionsByClient::new(),
            idle: IdleConnections::default(),
            closing: ConnectionsByClient::new(),
            open: 0,
            evicted: 0,
            next_id: 0,
        }
    }

    pub(super) fn open_count(&self) -> usize {
        self.open
    }

    pub(super) fn limit(&self) -> usize {
        self.max_connections
    }

    pub(super) fn set_limit(&mut self, max_connections: usize) {
        self.max_connections = max_connections;
    }

    /// Decides whether to admit a new connection.
    pub(super) fn admit(&mut self, client: IpAddr, handle: T, now: Instant) -> AdmitDecision<T> {
        match self.admit_sparing_requests(client, handle, now) {
            AdmitDecision::Full => self.evict_for(client, now),
            decision => decision,
        }
    }

    /// The same, but spares all connections that have a request in progress, or are about to send their first.
    pub(super) fn admit_sparing_requests(
        &mut self,
        client: IpAddr,
        handle: T,
        now: Instant,
    ) -> AdmitDecision<T> {
        let own = self.usage_of(client);
        if self.counted_connections(own, self.max_per_client) >= self.max_per_client {
            let longest = self.idle.longest_of(self.used.ids(client));
            return self
                .close_idle(longest)
                .map_or(AdmitDecision::Refused(own), AdmitDecision::Evict);
        }
        if self.open < self.max_connections {
            return AdmitDecision::Admitted(self.add(client, handle, now));
        }
        if self.evicted > 0 {
            return AdmitDecision::WaitForEviction;
        }
        self.make_room_sparing_requests(now)
            .map_or(AdmitDecision::Full, AdmitDecision::Evict)
    }

    fn make_room_sparing_requests(&mut self, now: Instant) -> Option<Eviction<T>> {
        self.close_idle(self.idle.longest()).or_else(|| {
            let heaviest = self.unused.heaviest();
            self.evict_unused(heaviest.filter(|it| self.has_overdue_request(it.client, now))?)
        })
    }

    /// Picks a connection to close while more would stay open than a lowered limit allows.
    pub(super) fn evict_excess(&mut self, now: Instant) -> Option<Eviction<T>> {
        if self.open.saturating_sub(self.evicted) <= self.max_connections {
            return None;
        }
        if let Some(eviction) = self.make_room_sparing_requests(now) {
            return Some(eviction);
        }
        // The slot belongs to another interface, which must not wait for a request to end.
        if let Some(heaviest) = self.unused.heaviest() {
            return self.evict_unused(heaviest);
        }
        // The newest connection has borrowed the slot. An older one may be a watch or a backup.
        let heaviest = self.used.heaviest()?;
        let newest = self.used.ids(heaviest.client).max()?;
        let handle = self.used.remove(heaviest.client, newest)?;
        Some(self.displace(handle, heaviest))
    }

    fn close_idle(&mut self, idle: Option<(IpAddr, u64)>) -> Option<Eviction<T>> {
        let (client, connection_id) = idle?;
        self.idle.remove(connection_id);
        let handle = self.used.remove(client, connection_id)?;
        self.evicted += 1;
        Some(Eviction::Idle(handle))
    }

    /// Picks a connection to evict at the limit, even if an earlier evicted connection has not ended yet.
    pub(super) fn evict_for(&mut self, client: IpAddr, now: Instant) -> AdmitDecision<T> {
        let own = self.usage_of(client);
        if let Some(heaviest) = self
            .unused
            .heaviest()
            .filter(|heaviest| self.may_evict_unused(heaviest.client, own, now))
            && let Some(eviction) = self.evict_unused(heaviest)
        {
            return AdmitDecision::Evict(eviction);
        }
        let Some(heaviest) = self.used.heaviest() else {
            return AdmitDecision::Refused(own);
        };
        // A waiting connection also blocks those after it in the backlog, so only a client's first connection waits.
        if own.connections == 0 && heaviest.connections == 1 {
            return AdmitDecision::Full;
        }
        if heaviest.connections < own.connections + 2 {
            return AdmitDecision::Refused(own);
        }
        let oldest = self.used.remove_oldest(heaviest.client);
        oldest.map_or(AdmitDecision::Full, |handle| {
            AdmitDecision::Evict(self.displace(handle, heaviest))
        })
    }

    /// Whether the oldest unused connection of `owner` may be evicted for a new connection of `newcomer`.
    fn may_evict_unused(&self, owner: IpAddr, newcomer: ClientUsage, now: Instant) -> bool {
        let counted = self.counted_connections(newcomer, MAX_EXCUSED_CLOSING);
        let has_more = counted < self.usage_of(owner).connections;
        owner != newcomer.client && (has_more || self.has_overdue_request(owner, now))
    }

    /// Whether the oldest unused connection of a client has had the time to send a request.
    fn has_overdue_request(&self, client: IpAddr, now: Instant) -> bool {
        let oldest = self.unused.oldest(client);
        oldest.is_some_and(|(since, _)| now.duration_since(*since) >= FIRST_REQUEST_GRACE_PERIOD)
    }

    fn evict_unused(&mut self, heaviest: ClientUsage) -> Option<Eviction<T>> {
        let (_, handle) = self.unused.remove_oldest(heaviest.client)?;
        Some(self.displace(handle, heaviest))
    }

    fn displace(&mut self, handle: T, heaviest: ClientUsage) -> Eviction<T> {
        self.evicted += 1;
        Eviction::Displaced(handle, heaviest)
    }

    /// Adds a connection without checking the limits, and returns its id.
    pub(super) fn add(&mut self, client: IpAddr, handle: T, now: Instant) -> u64 {
        let connection_id = self.next_id;
        self.next_id += 1;
        self.open += 1;
        self.unused.insert(client, connection_id, (now, handle));
        connection_id
    }

    /// Records that a part of the next request's head has arrived. The connection is no longer idle, but a client that
    /// never completes the head must not keep its slot as if it were being served.
    pub(super) fn mark_incomplete_head(
        &mut self,
        client: IpAddr,
        connection_id: u64,
        now: Instant,
    ) {
        self.idle.remove(connection_id);
        if let Some(handle) = self.used.remove(client, connection_id) {
            self.unused.insert(client, connection_id, (now, handle));
        }
    }

    /// Records that the head of a request is complete.
    pub(super) fn mark_used(&mut self, client: IpAddr, connection_id: u64) {
        if !self.idle.remove(connection_id)
            && let Some((_, handle)) = self.unused.remove(client, connection_id)
        {
            self.used.insert(client, connection_id, handle);
        }
    }

    /// Records that a used connection waits for its next request.
    pub(super) fn mark_idle(&mut self, client: IpAddr, connection_id: u64) {
        // It may have been evicted already.
        if self.used.contains(client, connection_id) {
            self.idle.push(client, connection_id);
        }
    }

    /// Records that the response which is about to be sent is the connection's last.
    pub(super) fn mark_closing(&mut self, client: IpAddr, connection_id: u64) {
        self.closing.insert(client, connection_id, ());
    }

    /// Removes a connection that has ended.
    pub(super) fn remove(&mut self, client: IpAddr, connection_id: u64) {
        self.open = self.open.saturating_sub(1);
        self.idle.remove(connection_id);
        self.closing.remove(client, connection_id);
        let was_unused = self.unused.remove(client, connection_id).is_some();
        if !was_unused && self.used.remove(client, connection_id).is_none() {
            self.evicted = self.evicted.saturating_sub(1);
        }
    }

    /// Whether more than three quarters of the port's slots are taken.
    pub(super) fn is_near_limit(&self) -> bool {
        self.open > self.max_connections - self.max_connections.div_ceil(4)
    }

    fn usage_of(&self, client: IpAddr) -> ClientUsage {
        ClientUsage {
            client,
            connections: self.unused.count(client) + self.used.count(client),
        }
    }

    /// The connections that count against a client which opens another: all but `max_excused` closing ones. That number
    /// is limited, because a client can delay the close by not reading.
    fn counted_connections(&self, own: ClientUsage, max_excused: usize) -> usize {
        let excused = self.closing.count(own.client).min(max_excused);
        own.connections.saturating_sub(excused)
    }
}

/// The idle connections, in the order in which they became idle.
#[derive(Debug, Default)]
struct IdleConnections {
    /// The client and the id of each, by its position.
    queue: BTreeMap<u64, (IpAddr, u64)>,
    positions: HashMap<u64, u64>,
    next_position: u64,
}

impl IdleConnections {
    fn push(&mut self, client: IpAddr, connection_id: u64) {
        if let Some(earlier) = self.positions.insert(connection_id, self.next_position) {
            self.queue.remove(&earlier);
        }
        self.queue
            .insert(self.next_position, (client, connection_id));
        self.next_position += 1;
    }

    /// Returns whether the connection was idle.
    fn remove(&mut self, connection_id: u64) -> bool {
        let position = self.positions.remove(&connection_id);
        position
            .and_then(|position| self.queue.remove(&position))
            .is_some()
    }

    fn longest(&self) -> Option<(IpAddr, u64)> {
        self.queue.values().next().copied()
    }

    fn longest_of(&self, connection_ids: impl Iterator<Item = u64>) -> Option<(IpAddr, u64)> {
        let position = connection_ids
            .filter_map(|id| self.positions.get(&id))
            .min()?;
        self.queue.get(position).copied()
    }
}

/// Connections grouped by client. `T` is a handle that closes a connection.
#[derive(Debug)]
pub(super) struct ConnectionsByClient<T> {
    /// Each client's connections by id, the oldest first.
    clients: HashMap<IpAddr, BTreeMap<u64, T>>,
    ranking: BTreeSet<Rank>,
}

/// Sorts the client with the most connections last. In a tie, the client with the oldest connection is last.
type Rank = (usize, Reverse<u64>, IpAddr);

/// A client, and the number of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientUsage {
    pub(super) client: IpAddr,
    pub(super) connections: usize,
}

impl<T> ConnectionsByClient<T> {
    pub(super) fn new() -> ConnectionsByClient<T> {
        ConnectionsByClient {
            clients: HashMap::default(),
            ranking: BTreeSet::new(),
        }
    }

    /// The number of connections that a client has.
    pub(super) fn count(&self, client: IpAddr) -> usize {
        self.clients.get(&client).map_or(0, BTreeMap::len)
    }

    fn ids(&self, client: IpAddr) -> impl Iterator<Item = u64> {
        self.clients
            .get(&client)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .copied()
    }

    fn contains(&self, client: IpAddr, connection_id: u64) -> bool {
        self.clients
            .get(&client)
            .is_some_and(|connections| connections.contains_key(&connection_id))
    }

    /// The client with the most connections.
    pub(super) fn heaviest(&self) -> Option<ClientUsage> {
        let (connections, _, client) = *self.ranking.last()?;
        Some(ClientUsage {
            client,
            connections,
        })
    }

    /// A client's oldest connection.
    pub(super) fn oldest(&self, client: IpAddr) -> Option<&T> {
        let (_, handle) = self.clients.get(&client)?.first_key_value()?;
        Some(handle)
    }

    /// Adds a connection. Newer connections have higher ids.
    pub(super) fn insert(&mut self, client: IpAddr, connection_id: u64, handle: T) {
        self.update(client, |connections| {
            connections.insert(connection_id, handle)
        });
    }

    pub(super) fn remove(&mut self, client: IpAddr, connection_id: u64) -> Option<T> {
        self.update(client, |connections| connections.remove(&connection_id))
    }

    pub(super) fn remove_oldest(&mut self, client: IpAddr) -> Option<T> {
        let oldest = self.update(client, BTreeMap::pop_first);
        oldest.map(|(_, handle)| handle)
    }

    /// Changes a client's connections, and updates its rank.
    fn update<R>(&mut self, client: IpAddr, change: impl FnOnce(&mut BTreeMap<u64, T>) -> R) -> R {
        let connections = self.clients.entry(client).or_default();
        if let Some(rank) = rank_of(client, connections) {
            self.ranking.remove(&rank);
        }
        let changed = change(connections);
        match rank_of(client, connections) {
            Some(rank) => drop(self.ranking.insert(rank)),
            None => drop(self.clients.remove(&client)),
        }
        changed
    }
}

/// `None` for a client without connections.
fn rank_of<T>(client: IpAddr, connections: &BTreeMap<u64, T>) -> Option<Rank> {
    let (oldest, _) = connections.first_key_value()?;
    Some((connections.len(), Reverse(*oldest), client))
}

#[cfg(test)]
mod tests {
    use raftlookupd_test_kit::random::Random;

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn usage_of(client: u8, connections: usize) -> ClientUsage {
        let client = ip(client);
        ClientUsage {
            client,
            connections,
        }
    }

    /// Fills all slots with connections of these clients, in this order. The flag says whether a connection is used.
    fn full_fair_share(connections: &[(u8, bool)], now: Instant) -> FairShare<(u8, usize)> {
        let mut fair_share = FairShare::new(connections.len(), usize::MAX);
        for (at, (client, is_used)) in connections.iter().enumerate() {
            let decision = fair_share.admit(ip(*client), (*client, at), now);
            assert_eq!(decision, AdmitDecision::Admitted(at as u64));
            if *is_used {
                fair_share.mark_used(ip(*client), at as u64);
            }
        }
        fair_share
    }

    /// Used connections of these clients.
    fn used(clients: &[u8]) -> Vec<(u8, bool)> {
        clients.iter().map(|client| (*client, true)).collect()
    }

    /// The eviction of a client's connection at this position, when the client has this many of its kind.
    fn evict(client: u8, position: usize, connections: usize) -> AdmitDecision<(u8, usize)> {
        AdmitDecision::Evict(Eviction::Displaced(
            (client, position),
            usage_of(client, connections),
        ))
    }

    fn refuse<T>(client: u8, connections: usize) -> AdmitDecision<T> {
        AdmitDecision::Refused(usage_of(client, connections))
    }

    fn admit_at_limit(connections: &[(u8, bool)], newcomer: u8) -> AdmitDecision<(u8, usize)> {
        let now = Instant::now();
        full_fair_share(connections, now).admit(ip(newcomer), (newcomer, 99), now)
    }

    #[test]
    fn evicts_from_the_heaviest_client_at_the_limit() {
        assert_eq!(admit_at_limit(&used(&[1, 1, 1, 2]), 3), evict(1, 0, 3));
        assert_eq!(admit_at_limit(&used(&[2, 1, 1, 1]), 2), evict(1, 1, 3));
        assert_eq!(admit_at_limit(&used(&[1, 1, 1, 2]), 1), refuse(1, 3));
        // Moving one would only swap the roles.
        assert_eq!(admit_at_limit(&used(&[1, 2, 2, 1]), 2), refuse(2, 2));
        assert_eq!(admit_at_limit(&used(&[1, 2]), 3), AdmitDecision::Full);
        assert_eq!(admit_at_limit(&used(&[1, 2]), 2), refuse(2, 1));
    }

    #[test]
    fn the_longest_idle_connection_makes_room_whoever_owns_it() {
        let now = Instant::now();
        for newcomer in [1, 2, 9] {
            let connections = [(1, true), (1, true), (2, true), (3, true), (1, false)];
            let mut fair_share = full_fair_share(&connections, now);
            for (client, connection_id) in [(3, 3), (2, 2), (1, 1)] {
                fair_share.mark_idle(ip(client), connection_id);
            }
            fair_share.mark_used(ip(3), 3);
            for (client, position) in [(2, 2), (1, 1)] {
                let decision = fair_share.admit(ip(newcomer), (newcomer, 99), now);
                assert_eq!(
                    decision,
                    AdmitDecision::Evict(Eviction::Idle((client, position)))
                );
                fair_share.remove(ip(client), position as u64);
                fair_share.add(ip(newcomer), (newcomer, 99), now);
            }
            let decision = fair_share.admit_sparing_requests(ip(newcomer), (newcomer, 99), now);
            assert_eq!(decision, AdmitDecision::Full);
        }
    }

    #[test]
    fn an_incomplete_head_outlasts_idle_connections_but_not_its_grace_period() {
        let now = Instant::now();
        let mut fair_share = full_fair_share(&used(&[1, 2]), now);
        fair_share.mark_idle(ip(1), 0);
        fair_share.mark_idle(ip(2), 1);
        fair_share.mark_incomplete_head(ip(1), 0, now);
        let late = now + FIRST_REQUEST_GRACE_PERIOD;
        assert_eq!(
            fair_share.admit(ip(3), (3, 2), late),
            AdmitDecision::Evict(Eviction::Idle((2, 1)))
        );
        fair_share.remove(ip(2), 1);
        let connection_id = fair_share.add(ip(3), (3, 2), now);
        fair_share.mark_used(ip(3), connection_id);
        assert_eq!(
            fair_share.admit_sparing_requests(ip(4), (4, 3), now),
            AdmitDecision::Full
        );
        // Further bytes of the head gain no time.
        fair_share.mark_incomplete_head(ip(1), 0, late);
        assert_eq!(
            fair_share.admit_sparing_requests(ip(4), (4, 3), late),
            evict(1, 0, 1)
        );
    }

    #[test]
    fn only_the_last_quarter_of_the_port_is_near_the_limit() {
        let (mut fair_share, now) = (FairShare::new(8, 4), Instant::now());
        let is_near = [1, 1, 1, 1, 2, 2, 3].map(|client| {
            fair_share.add(ip(client), (), now);
            fair_share.is_near_limit()
        });
        assert_eq!(is_near, [false, false, false, false, false, false, true]);
    }

    #[test]
    fn a_client_within_its_limit_loses_no_request() {
        for seed in 0..200 {
            let (mut random, now) = (Random::new(seed, 0), Instant::now());
            let limit = 1 + random.index(8);
            let mut fair_share = FairShare::new(100, limit);
            // The other clients may bring the port near its limit, but do not fill it.
            for other in 0..random.between(60, 84) {
                fair_share.add(ip(100 + other as u8), (), now);
            }
            let (mut pool, mut lingering) = (vec![None; limit], Vec::new());
            for _ in 0..100 {
                let connection = &mut pool[random.index(limit)];
                let id =
                    *connection.get_or_insert_with(|| match fair_share.admit(ip(1), (), now) {
                        AdmitDecision::Admitted(id) => id,
                        loss => panic!("seed {seed}: {loss:?}"),
                    });
                fair_share.mark_used(ip(1), id);
                let asks_to_close = random.percent_chance(10);
                if asks_to_close || fair_share.is_near_limit() {
                    fair_share.mark_closing(ip(1), id);
                    lingering.extend(connection.take());
                }
                fair_share.mark_idle(ip(1), id);
                // The member sees the closes late, and in any order.
                if lingering.len() > random.index(limit + 1) {
                    fair_share.remove(ip(1), lingering.swap_remove(random.index(lingering.len())));
                }
            }
        }
    }

    #[test]
    fn closing_connections_at_most_double_the_limit_of_a_client_and_only_while_they_last() {
        let (mut fair_share, now) = (FairShare::new(10, 1), Instant::now());
        for id in 0..2 {
            assert_eq!(
                fair_share.admit(ip(1), (), now),
                AdmitDecision::Admitted(id)
            );
            fair_share.mark_used(ip(1), id);
            fair_share.mark_closing(ip(1), id);
        }
        assert_eq!(fair_share.admit(ip(1), (), now), refuse(1, 2));
        (0..2).for_each(|id| fair_share.remove(ip(1), id));
        fair_share.add(ip(1), (), now);
        assert_eq!(fair_share.admit(ip(1), (), now), refuse(1, 1));
    }

    #[test]
    fn at_its_own_limit_a_client_loses_only_its_own_idle_connection() {
        let (mut fair_share, now) = (FairShare::new(10, 1), Instant::now());
        for client in [1, 2] {
            let connection_id = fair_share.add(ip(client), client, now);
            fair_share.mark_used(ip(client), connection_id);
        }
        fair_share.mark_idle(ip(1), 0);
        assert_eq!(fair_share.admit(ip(2), 9, now), refuse(2, 1));
        fair_share.mark_idle(ip(2), 1);
        assert_eq!(
            fair_share.admit(ip(2), 9, now),
            AdmitDecision::Evict(Eviction::Idle(2))
        );
    }

    #[test]
    fn evicts_unused_connections_first() {
        // The oldest unused connection, even if another client has more connections.
        let connections = [(1, true), (1, true), (2, false), (3, false)];
        assert_eq!(admit_at_limit(&connections, 4), evict(2, 2, 1));
        // A client with several unused connections comes first.
        let connections = [(2, false), (3, false), (3, false)];
        assert_eq!(admit_at_limit(&connections, 4), evict(3, 1, 2));
        // The client's own unused connections may be about to be used.
        let connections = [(1, true), (2, false), (2, false)];
        assert_eq!(admit_at_limit(&connections, 2), refuse(2, 2));
        assert_eq!(admit_at_limit(&connections[1..], 2), refuse(2, 2));
    }

    #[test]
    fn heavier_client_evicts_unused_connections_only_after_the_grace_period() {
        let now = Instant::now();
        let mut fair_share = full_fair_share(&[(1, true), (1, true), (2, false)], now);
        let mut admit = |now| fair_share.admit(ip(1), (1, 99), now);
        let almost = now + FIRST_REQUEST_GRACE_PERIOD - Duration::from_millis(1);
        assert_eq!(admit(almost), refuse(1, 2));
        assert_eq!(admit(now + FIRST_REQUEST_GRACE_PERIOD), evict(2, 2, 1));
    }

    #[test]
    fn only_a_few_closing_connections_are_excused_at_a_full_port() {
        let now = Instant::now();
        for own in 1..=MAX_EXCUSED_CLOSING + 1 {
            let connections = [used(&vec![1; own]), vec![(2, false)]].concat();
            let mut fair_share = full_fair_share(&connections, now);
            // Connection 0 still has a request in progress, so it counts.
            (1..own).for_each(|id| fair_share.mark_closing(ip(1), id as u64));
            assert_eq!(fair_share.admit(ip(1), (1, 99), now), refuse(1, own));

            fair_share.mark_closing(ip(1), 0);
            let expected = if own <= MAX_EXCUSED_CLOSING {
                evict(2, own, 1)
            } else {
                refuse(1, own)
            };
            assert_eq!(fair_share.admit(ip(1), (1, 99), now), expected);
        }
    }

    #[test]
    fn evicted_connection_counts_until_it_has_closed() {
        let now = Instant::now();
        let mut fair_share = full_fair_share(&used(&[1, 1, 1, 1]), now);
        assert_eq!(fair_share.admit(ip(2), (2, 0), now), evict(1, 0, 4));
        assert_eq!(
            fair_share.admit(ip(2), (2, 0), now),
            AdmitDecision::WaitForEviction
        );
        // A slow eviction does not block callers that do not wait for it.
        assert_eq!(fair_share.evict_for(ip(2), now), evict(1, 1, 3));
        assert_eq!(fair_share.open_count(), 4);
        fair_share.remove(ip(1), 0);
        fair_share.remove(ip(1), 1);
        assert_eq!(
            fair_share.admit(ip(2), (2, 0), now),
            AdmitDecision::Admitted(4)
        );
        fair_share.remove(ip(2), 4);
        for connection_id in 2..4 {
            fair_share.remove(ip(1), connection_id);
        }
        assert_eq!((fair_share.open_count(), fair_share.evicted), (0, 0));
        assert_eq!(fair_share.used.heaviest(), None);
        assert_eq!(fair_share.unused.heaviest(), None);
    }

    #[test]
    fn per_client_limit_applies_below_the_total_limit() {
        let (mut fair_share, now) = (FairShare::new(10, 2), Instant::now());
        let mut admit = |client| fair_share.admit(ip(client), (), now);
        assert_eq!(admit(1), AdmitDecision::Admitted(0));
        assert_eq!(admit(1), AdmitDecision::Admitted(1));
        assert_eq!(admit(1), refuse(1, 2));
        assert_eq!(admit(2), AdmitDecision::Admitted(2));
    }

    #[test]
    fn client_key_groups_ipv6_addresses_by_prefix() {
        for (address, client) in [
            ("10.0.0.1", "10.0.0.1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
            ("::1", "::"),
        ] {
            let [address, client]: [IpAddr; 2] = [address, client].map(|ip| ip.parse().unwrap());
            assert_eq!(client_key(address), client);
        }
    }
}
