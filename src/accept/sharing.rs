//! Shares a limited number of connections fairly among clients. PURE.
//!
//! There is no default limit per client while slots are free, because thousands of nsqds may share one address behind a
//! NAT or a proxy. Once all slots are taken, a client with fewer connections evicts one of the client that has the
//! most. So however many connections some clients open, other clients are served.
//!
//! Unused connections, which have not sent a request yet, are evicted first. Otherwise, many addresses with one unused
//! connection each could lock out everybody else. Legitimate clients send their first request at once, so the oldest
//! unused connections are not theirs. A client that already has more connections evicts only connections that have been
//! unused for a while. Otherwise, a client that keeps reconnecting could evict all other connections before their first
//! request.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// The part of an IPv6 address that identifies a client: a host can use all addresses of its /64.
const NETWORK: u128 = !0 << 64;

/// Time for a TLS handshake and the first request, even over a slow network.
const SILENCE: Duration = Duration::from_secs(1);

/// The connections of all clients. `T` is a handle that closes a connection.
#[derive(Debug)]
pub(super) struct Sharing<T> {
    most: usize,
    most_per_client: usize,
    /// Connections without a request, and when they were opened.
    silent: Crowd<(Instant, T)>,
    used: Crowd<T>,
    /// Open connections, including evicted ones that have not ended yet.
    open: usize,
    displaced: usize,
    next: u64,
}

/// What happens to a new connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Placement<T> {
    /// The connection is admitted with this id.
    Admitted(u64),
    /// The connection is admitted once the given connection of another client has ended.
    Displaces(T, Share),
    /// The connection has to wait for an evicted connection, which is about to end.
    Soon,
    /// The connection has to wait until any other ends: its client has none, and every other client has only one, which
    /// is in use.
    Full,
    /// The client is at its own limit, or no other client has enough connections to give one up.
    Refused(Share),
}

/// Returns the key that identifies a client: its IPv4 address, or the /64 prefix of its IPv6 address.
pub(crate) fn client_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & NETWORK)),
        address => address,
    }
}

impl<T> Sharing<T> {
    pub(super) fn new(most: usize, most_per_client: usize) -> Sharing<T> {
        Sharing {
            most,
            most_per_client,
            silent: Crowd::new(),
            used: Crowd::new(),
            open: 0,
            displaced: 0,
            next: 0,
        }
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    /// Decides whether to admit a new connection.
    pub(super) fn place(&mut self, client: IpAddr, end: T, now: Instant) -> Placement<T> {
        let own = self.share(client);
        if own.connections >= self.most_per_client {
            return Placement::Refused(own);
        }
        if self.open < self.most {
            return Placement::Admitted(self.add(client, end, now));
        }
        if self.displaced > 0 {
            return Placement::Soon;
        }
        self.displace_for(client, now)
    }

    /// Picks a connection to evict at the limit, even if an earlier evicted connection has not ended yet.
    pub(super) fn displace_for(&mut self, client: IpAddr, now: Instant) -> Placement<T> {
        let own = self.share(client);
        if let Some(heaviest) = self
            .silent
            .heaviest()
            .filter(|heaviest| self.gives_way(heaviest.client, own, now))
        {
            let oldest = self.silent.remove_oldest(heaviest.client);
            return self.displace(oldest.map(|(_, end)| end), heaviest);
        }
        let Some(heaviest) = self.used.heaviest() else {
            return Placement::Refused(own);
        };
        // A waiting connection also blocks those after it in the backlog, so only a client's first connection waits.
        if own.connections == 0 && heaviest.connections == 1 {
            return Placement::Full;
        }
        if heaviest.connections < own.connections + 2 {
            return Placement::Refused(own);
        }
        let oldest = self.used.remove_oldest(heaviest.client);
        self.displace(oldest, heaviest)
    }

    /// Whether the oldest unused connection of `client` may be evicted for a new connection of `other`.
    fn gives_way(&self, client: IpAddr, other: Share, now: Instant) -> bool {
        let since = self.silent.oldest(client).map(|(since, _)| *since);
        let is_old = since.is_some_and(|since| now.duration_since(since) >= SILENCE);
        client != other.client && (is_old || other.connections < self.share(client).connections)
    }

    fn displace(&mut self, oldest: Option<T>, heaviest: Share) -> Placement<T> {
        let Some(end) = oldest else {
            debug_assert!(false, "{heaviest:?} has no connection");
            return Placement::Full;
        };
        self.displaced += 1;
        Placement::Displaces(end, heaviest)
    }

    /// Adds a connection without checking the limits, and returns its id.
    pub(super) fn add(&mut self, client: IpAddr, end: T, now: Instant) -> u64 {
        let number = self.next;
        self.next += 1;
        self.open += 1;
        self.silent.insert(client, number, (now, end));
        number
    }

    /// Records that the client has sent its first request on this connection.
    pub(super) fn requested(&mut self, client: IpAddr, number: u64) {
        if let Some((_, end)) = self.silent.remove(client, number) {
            self.used.insert(client, number, end);
        }
    }

    /// Removes a connection that has ended.
    pub(super) fn remove(&mut self, client: IpAddr, number: u64) {
        self.open = self.open.saturating_sub(1);
        let was_silent = self.silent.remove(client, number).is_some();
        if !was_silent && self.used.remove(client, number).is_none() {
            self.displaced = self.displaced.saturating_sub(1);
        }
    }

    fn share(&self, client: IpAddr) -> Share {
        Share {
            client,
            connections: self.silent.count(client) + self.used.count(client),
        }
    }
}

/// Connections grouped by client. `T` is a handle that closes a connection.
#[derive(Debug)]
pub(super) struct Crowd<T> {
    /// Each client's connections by id, the oldest first.
    clients: HashMap<IpAddr, BTreeMap<u64, T>>,
    order: BTreeSet<Place>,
}

/// Sorts the client with the most connections last. In a tie, the client with the oldest connection is last.
type Place = (usize, Reverse<u64>, IpAddr);

/// A client, and the number of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) client: IpAddr,
    pub(super) connections: usize,
}

impl<T> Crowd<T> {
    pub(super) fn new() -> Crowd<T> {
        Crowd {
            clients: HashMap::new(),
            order: BTreeSet::new(),
        }
    }

    /// The number of connections that a client has.
    pub(super) fn count(&self, client: IpAddr) -> usize {
        self.clients.get(&client).map_or(0, BTreeMap::len)
    }

    /// The client with the most connections.
    pub(super) fn heaviest(&self) -> Option<Share> {
        let (connections, _, client) = *self.order.last()?;
        Some(Share {
            client,
            connections,
        })
    }

    /// A client's oldest connection.
    pub(super) fn oldest(&self, client: IpAddr) -> Option<&T> {
        let (_, end) = self.clients.get(&client)?.first_key_value()?;
        Some(end)
    }

    /// Adds a connection. Newer connections have higher ids.
    pub(super) fn insert(&mut self, client: IpAddr, number: u64, end: T) {
        self.change(client, |connections| connections.insert(number, end));
    }

    pub(super) fn remove(&mut self, client: IpAddr, number: u64) -> Option<T> {
        self.change(client, |connections| connections.remove(&number))
    }

    pub(super) fn remove_oldest(&mut self, client: IpAddr) -> Option<T> {
        let oldest = self.change(client, BTreeMap::pop_first);
        oldest.map(|(_, end)| end)
    }

    /// Changes a client's connections, and updates its rank.
    fn change<R>(&mut self, client: IpAddr, change: impl FnOnce(&mut BTreeMap<u64, T>) -> R) -> R {
        let connections = self.clients.entry(client).or_default();
        if let Some(place) = place(client, connections) {
            self.order.remove(&place);
        }
        let changed = change(connections);
        match place(client, connections) {
            Some(place) => drop(self.order.insert(place)),
            None => drop(self.clients.remove(&client)),
        }
        changed
    }
}

/// `None` for a client without connections.
fn place<T>(client: IpAddr, connections: &BTreeMap<u64, T>) -> Option<Place> {
    let (oldest, _) = connections.first_key_value()?;
    Some((connections.len(), Reverse(*oldest), client))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn share(client: u8, connections: usize) -> Share {
        let client = ip(client);
        Share {
            client,
            connections,
        }
    }

    /// Fills all slots with connections of these clients, in this order. The flag says whether a connection is used.
    fn crowded(connections: &[(u8, bool)], now: Instant) -> Sharing<(u8, usize)> {
        let mut sharing = Sharing::new(connections.len(), usize::MAX);
        for (at, (client, is_used)) in connections.iter().enumerate() {
            let placed = sharing.place(ip(*client), (*client, at), now);
            assert_eq!(placed, Placement::Admitted(at as u64));
            if *is_used {
                sharing.requested(ip(*client), at as u64);
            }
        }
        sharing
    }

    /// Used connections of these clients.
    fn used(clients: &[u8]) -> Vec<(u8, bool)> {
        clients.iter().map(|client| (*client, true)).collect()
    }

    #[test]
    fn when_all_are_taken_the_client_with_the_most_gives_one_up() {
        let now = Instant::now();
        for (connections, newcomer, expected) in [
            (
                used(&[1, 1, 1, 2]),
                3,
                Placement::Displaces((1, 0), share(1, 3)),
            ),
            (
                used(&[2, 1, 1, 1]),
                2,
                Placement::Displaces((1, 1), share(1, 3)),
            ),
            (used(&[1, 1, 1, 2]), 1, Placement::Refused(share(1, 3))),
            // Moving one would only swap the roles.
            (used(&[1, 2, 2, 1]), 2, Placement::Refused(share(2, 2))),
            (used(&[1, 2]), 3, Placement::Full),
            (used(&[1, 2]), 2, Placement::Refused(share(2, 1))),
        ] {
            let placed = crowded(&connections, now).place(ip(newcomer), (newcomer, 99), now);
            assert_eq!(placed, expected, "{connections:?} and {newcomer}");
        }
    }

    #[test]
    fn silent_connections_go_first() {
        let (yes, no, now) = (true, false, Instant::now());
        for (connections, newcomer, expected) in [
            // The oldest unused connection, even if another client has more connections.
            (
                &[(1, yes), (1, yes), (2, no), (3, no)][..],
                4,
                Placement::Displaces((2, 2), share(2, 1)),
            ),
            // A client with several unused connections comes first.
            (
                &[(2, no), (3, no), (3, no)],
                4,
                Placement::Displaces((3, 1), share(3, 2)),
            ),
            // The client's own unused connections may be about to be used.
            (
                &[(1, yes), (2, no), (2, no)],
                2,
                Placement::Refused(share(2, 2)),
            ),
            (&[(2, no), (2, no)], 2, Placement::Refused(share(2, 2))),
        ] {
            let placed = crowded(connections, now).place(ip(newcomer), (newcomer, 99), now);
            assert_eq!(placed, expected, "{connections:?} and {newcomer}");
        }
    }

    #[test]
    fn a_client_with_more_connections_ends_only_long_silences() {
        let now = Instant::now();
        let mut sharing = crowded(&[(1, true), (1, true), (2, false)], now);
        let mut place = |now| sharing.place(ip(1), (1, 99), now);
        let almost = now + SILENCE - Duration::from_millis(1);
        assert_eq!(place(almost), Placement::Refused(share(1, 2)));
        let displaces = Placement::Displaces((2, 2), share(2, 1));
        assert_eq!(place(now + SILENCE), displaces);
    }

    #[test]
    fn a_displaced_connection_counts_until_it_has_ended() {
        let now = Instant::now();
        let mut sharing = crowded(&used(&[1, 1, 1, 1]), now);
        let displaces =
            |connection, connections| Placement::Displaces((1, connection), share(1, connections));
        assert_eq!(sharing.place(ip(2), (2, 0), now), displaces(0, 4));
        assert_eq!(sharing.place(ip(2), (2, 0), now), Placement::Soon);
        // A slow eviction does not block callers that do not wait for it.
        assert_eq!(sharing.displace_for(ip(2), now), displaces(1, 3));
        assert_eq!(sharing.open(), 4);
        sharing.remove(ip(1), 0);
        sharing.remove(ip(1), 1);
        assert_eq!(sharing.place(ip(2), (2, 0), now), Placement::Admitted(4));
        sharing.remove(ip(2), 4);
        for number in 2..4 {
            sharing.remove(ip(1), number);
        }
        assert_eq!((sharing.open(), sharing.displaced), (0, 0));
        assert_eq!(sharing.used.heaviest(), None);
        assert_eq!(sharing.silent.heaviest(), None);
    }

    #[test]
    fn a_limit_per_client_applies_while_others_are_free() {
        let (mut sharing, now) = (Sharing::new(10, 2), Instant::now());
        for _ in 0..2 {
            assert!(matches!(
                sharing.place(ip(1), (), now),
                Placement::Admitted(_)
            ));
        }
        assert_eq!(
            sharing.place(ip(1), (), now),
            Placement::Refused(share(1, 2))
        );
        assert!(matches!(
            sharing.place(ip(2), (), now),
            Placement::Admitted(_)
        ));
    }

    #[test]
    fn clients() {
        for (address, client) in [
            ("10.0.0.1", "10.0.0.1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
            ("::1", "::"),
        ] {
            let [address, client]: [IpAddr; 2] = [address, client].map(|ip| ip.parse().unwrap());
            assert_eq!(client_of(address), client);
        }
    }
}
