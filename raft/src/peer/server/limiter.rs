//! Limits the connections to the peer port, so that unknown clients can never lock out a member.
//!
//! Every connection begins as a guest. Guests share a fixed number of slots. When all are taken, a new guest evicts the
//! oldest connection of the address that has the most. So a member, which sends its handshake immediately, gets through
//! however many other clients are connected. Authentication takes longer, so authenticated connections compete only
//! with each other. After the handshake, a member's connection moves to the slots reserved for that member. There the
//! newest connection evicts the oldest, since a crashed member leaves connections behind.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Notify;

use crate::peer::message::Class;
use crate::peer::rate_limit::RateLimit;

/// Bulk connections carry replication, snapshots and the member's batches.
const BULK: usize = 4;

const SMALL: usize = 8;

/// The group of slots that a connection competes for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeatGroup {
    /// Clients that are not known to be members.
    Guests,
    /// Such clients, once they have authenticated with the cluster secret or a certificate.
    Proven,
    /// One member's connections of one class.
    Member(MemberId, Class),
}

/// Limits the connections to one peer port.
#[derive(Debug)]
pub(crate) struct Seats {
    guests: usize,
    taken: Mutex<Taken>,
    lines: RateLimit,
}

#[derive(Debug, Default)]
struct Taken {
    next: u64,
    /// The occupied slots of each group, oldest first.
    rows: BTreeMap<SeatGroup, VecDeque<Sitting>>,
}

/// A connection's entry in the table.
#[derive(Debug, Clone)]
struct Sitting {
    number: u64,
    client: IpAddr,
    evicted: Arc<Notify>,
}

/// A connection's slot, which is freed when dropped.
#[derive(Debug)]
pub(crate) struct Seat {
    seats: Arc<Seats>,
    row: SeatGroup,
    sitting: Sitting,
}

impl Seats {
    /// Creates a limiter with this many slots for guests.
    pub(crate) fn new(guests: usize) -> Arc<Self> {
        Arc::new(Seats {
            guests,
            taken: Mutex::default(),
            lines: RateLimit::default(),
        })
    }

    /// Gives a new connection from this address a guest slot.
    pub(crate) fn enter(self: &Arc<Self>, client: IpAddr) -> Seat {
        let mut taken = self.taken.lock();
        taken.next += 1;
        let sitting = Sitting {
            number: taken.next,
            client,
            evicted: Arc::new(Notify::new()),
        };
        let evicted = taken.push(
            SeatGroup::Guests,
            self.most(SeatGroup::Guests),
            sitting.clone(),
        );
        drop(taken);
        if let Some(client) = evicted
            && self.lines.allows(&client.to_string(), Instant::now())
        {
            tracing::warn!(
                %client,
                most = self.guests,
                "PEERS: too many connections of clients that are not members, closing connections of the client \
                 that has the most"
            );
        }
        Seat {
            seats: self.clone(),
            row: SeatGroup::Guests,
            sitting,
        }
    }

    fn most(&self, row: SeatGroup) -> usize {
        match row {
            SeatGroup::Guests | SeatGroup::Proven => self.guests,
            SeatGroup::Member(_, Class::Bulk) => BULK,
            SeatGroup::Member(_, Class::Small) => SMALL,
        }
    }
}

impl Taken {
    /// Occupies a slot. Returns the address of the connection that was evicted, if any.
    fn push(&mut self, row: SeatGroup, most: usize, sitting: Sitting) -> Option<IpAddr> {
        let seats = self.rows.entry(row).or_default();
        seats.push_back(sitting);
        if seats.len() <= most {
            return None;
        }
        let position = match row {
            SeatGroup::Guests | SeatGroup::Proven => oldest_of_heaviest(seats),
            SeatGroup::Member(..) => 0,
        };
        let other = seats.remove(position)?;
        other.evicted.notify_one();
        Some(other.client)
    }

    fn remove(&mut self, row: SeatGroup, number: u64) {
        if let Some(seats) = self.rows.get_mut(&row) {
            seats.retain(|other| other.number != number);
            if seats.is_empty() {
                self.rows.remove(&row);
            }
        }
    }
}

/// The position of the oldest slot of the address that has the most. A linear search is enough, because guests are few.
fn oldest_of_heaviest(seats: &VecDeque<Sitting>) -> usize {
    let mut shares: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for sitting in seats {
        *shares.entry(sitting.client).or_default() += 1;
    }
    let largest = shares.values().max().copied();
    let is_heaviest = |sitting: &Sitting| shares.get(&sitting.client).copied() == largest;
    seats.iter().position(is_heaviest).unwrap_or_default()
}

impl Seat {
    /// Moves the connection to another group.
    pub(crate) fn move_to(&mut self, row: SeatGroup) {
        let mut taken = self.seats.taken.lock();
        taken.remove(self.row, self.sitting.number);
        taken.push(row, self.seats.most(row), self.sitting.clone());
        self.row = row;
    }

    /// Waits until a newer connection takes the slot.
    pub(crate) async fn evicted(&self) {
        self.sitting.evicted.notified().await;
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats
            .taken
            .lock()
            .remove(self.row, self.sitting.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn is_evicted(seat: &Seat) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(seat.evicted()).poll(&mut context).is_ready()
    }

    #[test]
    fn the_newest_guest_evicts_the_oldest() {
        let seats = Seats::new(3);
        let all: Vec<Seat> = (0..5).map(|_| seats.enter(ip(1))).collect();
        let evicted: Vec<bool> = all.iter().map(is_evicted).collect();
        assert_eq!(evicted, [true, true, false, false, false]);
        drop(all);
        assert!(seats.taken.lock().rows.is_empty());
    }

    /// A member that has not sent its handshake yet is not evicted by a flood from one address.
    #[test]
    fn one_address_evicts_only_its_own_guests() {
        let seats = Seats::new(3);
        let flood: Vec<Seat> = (0..3).map(|_| seats.enter(ip(1))).collect();
        let others = [seats.enter(ip(2)), seats.enter(ip(3))];
        let more: Vec<Seat> = (0..100).map(|_| seats.enter(ip(1))).collect();
        assert!(!others.iter().any(is_evicted));
        assert!(flood.iter().all(is_evicted));
        assert_eq!(more.iter().filter(|seat| !is_evicted(seat)).count(), 1);
    }

    #[test]
    fn guests_never_evict_a_member() {
        let seats = Seats::new(3);
        let mut member = seats.enter(ip(1));
        member.move_to(SeatGroup::Member(2, Class::Bulk));
        let strangers: Vec<Seat> = (0..100).map(|_| seats.enter(ip(1))).collect();
        assert!(!is_evicted(&member));
        assert!(is_evicted(&strangers[0]));
        let mut late = seats.enter(ip(1));
        late.move_to(SeatGroup::Member(3, Class::Small));
        assert!(!is_evicted(&late) && !is_evicted(&member));
    }

    #[test]
    fn a_member_has_a_limited_number_of_seats_per_class() {
        let seats = Seats::new(3);
        let sit = |class| {
            let mut seat = seats.enter(ip(1));
            seat.move_to(SeatGroup::Member(2, class));
            seat
        };
        let small: Vec<Seat> = (0..SMALL).map(|_| sit(Class::Small)).collect();
        let bulk: Vec<Seat> = (0..=BULK).map(|_| sit(Class::Bulk)).collect();
        assert!(!small.iter().any(is_evicted));
        assert!(is_evicted(&bulk[0]) && !is_evicted(&bulk[1]));
    }
}
