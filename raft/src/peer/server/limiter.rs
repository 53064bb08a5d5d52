//! Limits the connections to the peer port, so that unknown clients can never lock out a member.
//!
//! Every connection begins as a guest. Guests share a fixed number of slots. When all are taken, a new guest evicts the
//! oldest connection of the address that has the most. So a member, which sends its handshake immediately, gets through
//! however many other clients are connected. Authentication takes longer, so authenticated connections compete only
//! with each other. After the handshake, a member's connection moves to the slots reserved for that member. There the
//! newest connection evicts the oldest, since a crashed member leaves connections behind.
//!
//! Unlike the client ports, this port does not count an IPv6 /64 as one client. Members usually share their /64 with
//! their neighbours, so one neighbour's connections could then evict a member's handshake.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;

use crate::log_limiter::LogRateLimiter;
use crate::peer::message::ConnectionClass;

/// Bulk connections carry replication, snapshots and the member's batches. A distant leader has up to four
/// heartbeats, its entries and a commit probe in flight.
const MAX_BULK_CONNECTIONS_PER_MEMBER: usize = 8;

/// A member has two pools, one of them for the overlapping rounds of its reads.
const MAX_SMALL_CONNECTIONS_PER_MEMBER: usize = 16;

/// The group of slots that a connection competes for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotGroup {
    /// Clients that are not known to be members.
    Guests,
    /// Such clients, once they have authenticated with the cluster secret or a certificate.
    Authenticated,
    /// One member's connections of one class.
    Member(MemberId, ConnectionClass),
}

/// Limits the connections to one peer port.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    max_guests: usize,
    table: Mutex<SlotTable>,
    log_limiter: LogRateLimiter,
}

#[derive(Debug, Default)]
struct SlotTable {
    last_id: u64,
    /// The occupied slots of each group, oldest first.
    groups: BTreeMap<SlotGroup, VecDeque<SlotEntry>>,
}

/// A connection's entry in the table.
#[derive(Debug, Clone)]
struct SlotEntry {
    id: u64,
    client: IpAddr,
    evicted: Arc<Notify>,
}

/// A connection's slot, which is freed when dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    limiter: Arc<ConnectionLimiter>,
    group: SlotGroup,
    entry: SlotEntry,
}

impl ConnectionLimiter {
    pub(crate) fn new(max_guests: usize) -> Arc<Self> {
        Arc::new(ConnectionLimiter {
            max_guests,
            table: Mutex::default(),
            log_limiter: LogRateLimiter::default(),
        })
    }

    /// Gives a new connection from this address a guest slot.
    pub(crate) fn acquire(self: &Arc<Self>, client: IpAddr) -> Slot {
        let mut table = self.table.lock();
        table.last_id += 1;
        let entry = SlotEntry {
            id: table.last_id,
            client,
            evicted: Arc::new(Notify::new()),
        };
        let evicted = table.push(SlotGroup::Guests, self.max_guests, entry.clone());
        drop(table);
        if let Some(client) = evicted
            && self.log_limiter.allows(&client.to_string())
        {
            tracing::warn!(
                %client,
                most = self.max_guests,
                "PEERS: too many connections of clients that are not members, closing connections of the client \
                 that has the most"
            );
        }
        Slot {
            limiter: self.clone(),
            group: SlotGroup::Guests,
            entry,
        }
    }

    fn capacity(&self, group: SlotGroup) -> usize {
        match group {
            SlotGroup::Guests | SlotGroup::Authenticated => self.max_guests,
            SlotGroup::Member(_, ConnectionClass::Bulk) => MAX_BULK_CONNECTIONS_PER_MEMBER,
            SlotGroup::Member(_, ConnectionClass::Small) => MAX_SMALL_CONNECTIONS_PER_MEMBER,
        }
    }
}

impl SlotTable {
    /// Occupies a slot. Returns the address of the connection that was evicted, if any.
    fn push(&mut self, group: SlotGroup, capacity: usize, entry: SlotEntry) -> Option<IpAddr> {
        let entries = self.groups.entry(group).or_default();
        entries.push_back(entry);
        if entries.len() <= capacity {
            return None;
        }
        let position = match group {
            SlotGroup::Guests | SlotGroup::Authenticated => oldest_of_busiest_address(entries),
            SlotGroup::Member(..) => 0,
        };
        let other = entries.remove(position)?;
        other.evicted.notify_one();
        Some(other.client)
    }

    fn remove(&mut self, group: SlotGroup, id: u64) {
        if let Some(entries) = self.groups.get_mut(&group) {
            entries.retain(|other| other.id != id);
            if entries.is_empty() {
                self.groups.remove(&group);
            }
        }
    }
}

/// The position of the oldest slot of the address that has the most. A linear search is enough, because guests are few.
fn oldest_of_busiest_address(entries: &VecDeque<SlotEntry>) -> usize {
    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for entry in entries {
        *counts.entry(entry.client).or_default() += 1;
    }
    let largest = counts.values().max().copied();
    let is_busiest = |entry: &SlotEntry| counts.get(&entry.client).copied() == largest;
    entries.iter().position(is_busiest).unwrap_or_default()
}

impl Slot {
    pub(crate) fn move_to(&mut self, group: SlotGroup) {
        let mut table = self.limiter.table.lock();
        table.remove(self.group, self.entry.id);
        table.push(group, self.limiter.capacity(group), self.entry.clone());
        self.group = group;
    }

    /// Waits until a newer connection takes the slot.
    pub(crate) async fn wait_for_eviction(&self) {
        self.entry.evicted.notified().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limiter.table.lock().remove(self.group, self.entry.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::is_pending;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn is_evicted(slot: &Slot) -> bool {
        !is_pending(slot.wait_for_eviction())
    }

    #[test]
    fn the_newest_guest_evicts_the_oldest() {
        let limiter = ConnectionLimiter::new(3);
        let all: Vec<Slot> = (0..5).map(|_| limiter.acquire(ip(1))).collect();
        let evicted: Vec<bool> = all.iter().map(is_evicted).collect();
        assert_eq!(evicted, [true, true, false, false, false]);
        drop(all);
        assert!(limiter.table.lock().groups.is_empty());
    }

    /// A member that has not sent its handshake yet is not evicted by a flood from one address.
    #[test]
    fn one_address_evicts_only_its_own_guests() {
        let limiter = ConnectionLimiter::new(3);
        let flood: Vec<Slot> = (0..3).map(|_| limiter.acquire(ip(1))).collect();
        let others = [limiter.acquire(ip(2)), limiter.acquire(ip(3))];
        let more: Vec<Slot> = (0..100).map(|_| limiter.acquire(ip(1))).collect();
        assert!(!others.iter().any(is_evicted));
        assert!(flood.iter().all(is_evicted));
        assert_eq!(more.iter().filter(|slot| !is_evicted(slot)).count(), 1);
    }

    #[test]
    fn guests_never_evict_a_member() {
        let limiter = ConnectionLimiter::new(3);
        let mut member = limiter.acquire(ip(1));
        member.move_to(SlotGroup::Member(2, ConnectionClass::Bulk));
        let guests: Vec<Slot> = (0..100).map(|_| limiter.acquire(ip(1))).collect();
        assert!(!is_evicted(&member));
        assert!(is_evicted(&guests[0]));
        let mut elapsed = limiter.acquire(ip(1));
        elapsed.move_to(SlotGroup::Member(3, ConnectionClass::Small));
        assert!(!is_evicted(&elapsed) && !is_evicted(&member));
    }

    #[test]
    fn a_member_has_a_limited_number_of_slots_per_class() {
        let limiter = ConnectionLimiter::new(3);
        let acquire_slot = |class| {
            let mut slot = limiter.acquire(ip(1));
            slot.move_to(SlotGroup::Member(2, class));
            slot
        };
        let small: Vec<Slot> = (0..MAX_SMALL_CONNECTIONS_PER_MEMBER)
            .map(|_| acquire_slot(ConnectionClass::Small))
            .collect();
        let bulk: Vec<Slot> = (0..=MAX_BULK_CONNECTIONS_PER_MEMBER)
            .map(|_| acquire_slot(ConnectionClass::Bulk))
            .collect();
        assert!(!small.iter().any(is_evicted));
        assert!(is_evicted(&bulk[0]) && !is_evicted(&bulk[1]));
    }
}
