//! Decides whether an inherited nsqd has restarted. PURE.
//!
//! | the nsqd | is |
//! |---|---|
//! | does not respond, or does not state its uptime | still listed, so that a firewall hides nobody |
//! | has been running since it last connected to any member | still listed |
//! | is newer than that connection | counted as closed, whatever its disk holds |

use std::time::Duration;

use raftlookupd_raft::storage::registry::db::{OwnedProducer, RegistrationDb};
use raftlookupd_raft::storage::registry::values::{HttpOrigin, MemberId, ProducerId, UnixMillis};

use crate::nsqd::visits::repair::rules::has_restarted;

/// What a member knows about one nsqd that it may ask.
#[derive(Debug)]
pub(super) struct Check {
    /// With the source address that this member has seen, since another member's may mean another machine here.
    pub(super) nsqd: OwnedProducer,
    /// Another nsqd with that source address and HTTP port. No sessions can reveal a load balancer yet, so the recorded
    /// ones count.
    pub(super) other_nsqd_at_source: Option<ProducerId>,
    /// When it last connected to any member.
    pub(super) last_connected_at: UnixMillis,
}

impl Check {
    /// Returns `None` if this member has not recorded the nsqd.
    pub(super) fn plan(member: MemberId, id: ProducerId, db: &RegistrationDb) -> Option<Check> {
        let nsqd = db.recorded_producer(member, id)?;
        let origin = HttpOrigin::new(&nsqd.remote_address, nsqd.info.http_port);
        let other = origin.and_then(|origin| db.other_recorded_at(origin, &nsqd.id));
        Some(Check {
            last_connected_at: db.attachment_times(&nsqd.id).max()?,
            other_nsqd_at_source: other.cloned(),
            nsqd,
        })
    }

    pub(super) fn has_restarted(&self, uptime: Option<Duration>, now: UnixMillis) -> bool {
        let since_connected = now.saturating_sub(self.last_connected_at);
        has_restarted(uptime, Duration::from_millis(since_connected))
    }
}

#[cfg(test)]
mod tests {
    use raftlookupd_raft::storage::event::{Event, MemberBatch, Proposal};
    use raftlookupd_raft::storage::registry::values::PeerInfo;

    use super::*;

    fn nsqd(host: &str) -> ProducerId {
        ProducerId {
            broadcast_address: host.into(),
            tcp_port: 4150,
        }
    }

    /// Records an nsqd at a member that has no others. It connects after ten seconds times the member's id.
    fn connect(db: &mut RegistrationDb, member: MemberId, host: &str, ip: &str) {
        let at = member * 10_000;
        let events = vec![Event::Attach {
            producer: nsqd(host),
            remote_address: format!("{ip}:5000"),
            info: PeerInfo {
                http_port: 4151,
                ..PeerInfo::default()
            },
            at,
        }];
        let proposal = Proposal {
            batches: vec![MemberBatch {
                member,
                incarnation: 1,
                sequence: 1,
                at,
                events,
            }],
            leader_events: vec![Event::away(member, at)],
        };
        db.apply(&proposal).unwrap();
    }

    /// The check of member 1, if the nsqd has connected to members 1 and 2.
    fn first_members_check() -> Check {
        let mut db = RegistrationDb::new();
        connect(&mut db, 1, "h1", "10.0.0.1");
        connect(&mut db, 2, "h1", "10.0.0.2");
        Check::plan(1, nsqd("h1"), &db).unwrap()
    }

    #[test]
    fn the_nsqds_of_absent_members_reveal_a_shared_source_address() {
        let mut db = RegistrationDb::new();
        for (member, host, ip, expected) in [
            (1, "h1", "10.0.0.1", None),
            (2, "h2", "10.0.0.2", None),
            (3, "h3", "10.0.0.1", Some(nsqd("h3"))),
        ] {
            connect(&mut db, member, host, ip);
            let check = Check::plan(1, nsqd("h1"), &db).unwrap();
            assert_eq!(check.other_nsqd_at_source, expected, "{host}");
        }
    }

    #[test]
    fn a_member_asks_at_the_source_address_that_it_has_seen_itself() {
        let check = first_members_check();
        assert_eq!(check.nsqd.remote_address, "10.0.0.1:5000");
    }

    #[test]
    fn a_process_that_has_connected_to_any_member_has_not_restarted() {
        let check = first_members_check();
        for (uptime, expected) in [
            (Some(5), true),
            (Some(15), false),
            (Some(25), false),
            (None, false),
        ] {
            let found = check.has_restarted(uptime.map(Duration::from_secs), 30_000);
            assert_eq!(found, expected, "{uptime:?}");
        }
    }
}
