//! Tracks the software versions of the members, and checks whether all of them can read an event.
//!
//! Members exchange versions in the handshake. Two followers may otherwise never talk to each
//! other, so each member regularly sends a greeting to all others.
//!
//! A level that the registry uses stays: members below it could not read the registry. So a member that is down, and was
//! not met since the leader started, does not take it back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::feature_level::{self, LEVEL, Level, UNKNOWN};
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::view::View;
use crate::error::{Error, Result};
use crate::peer::identity::handshake::Place;
use crate::peer::speakers::{Software, Speakers};

/// Interval between greetings.
const INTERVAL: Duration = Duration::from_secs(10);

/// The same while the version of a member is unknown, as after a start.
const SOON: Duration = Duration::from_millis(500);

/// The software versions of the cluster, as far as this member knows them.
#[derive(Clone)]
pub(crate) struct Levels {
    pub(crate) cluster: u128,
    pub(crate) view: View,
    pub(crate) speakers: Arc<Speakers>,
    /// The level that the registry already uses.
    pub(crate) used: Arc<dyn Fn() -> Level + Send + Sync>,
}

impl Levels {
    /// The software of each member; those that were never reached are missing.
    pub(crate) fn software(&self) -> BTreeMap<MemberId, Software> {
        let mut software = self.speakers.software();
        software.insert(self.view.me(), Software::own());
        software
    }

    /// The feature level of the cluster, as far as it is known here.
    pub(crate) fn of_cluster(&self) -> Level {
        feature_level::of_cluster(self.of_members().into_iter().map(|(_, level)| level))
    }

    /// Checks that all members can read an event.
    pub(crate) fn check(&self, event: &Event) -> Result<()> {
        let needed = feature_level::level_of(event);
        if needed <= feature_level::FIRST || needed <= (self.used)() {
            return Ok(());
        }
        let members = self.of_members();
        let members = members.iter().map(|(name, level)| (name.as_str(), *level));
        feature_level::check(needed, members).map_err(Error::TooNew)
    }

    /// The name and level of each member.
    fn of_members(&self) -> Vec<(String, Level)> {
        let (me, software) = (self.view.me(), self.speakers.software());
        let level = |id| match id == me {
            true => LEVEL,
            false => software.get(&id).map_or(UNKNOWN, |software| software.level),
        };
        let nodes = self.view.nodes().into_iter();
        nodes.map(|(id, node)| (node.name, level(id))).collect()
    }

    /// Greets the other members regularly, for as long as this member runs.
    pub(crate) async fn greet_members(self) {
        loop {
            for (id, node) in self.view.nodes() {
                if id == self.view.me() || node.is_announced() {
                    continue;
                }
                let place = Place {
                    cluster: self.cluster,
                    id,
                };
                let addresses = self
                    .speakers
                    .addresses_of(id, &node.name, Some(&node.address));
                for address in addresses {
                    let known = self.speakers.known(id);
                    let greeted = self.speakers.greet(&address, known).await;
                    let Ok(party) = greeted.map(|greeted| greeted.party) else {
                        continue;
                    };
                    if party.place == Some(place) && party.instance == node.instance {
                        self.speakers.note_software(id, &party);
                        break;
                    }
                }
            }
            let software = self.software();
            let joined = self
                .view
                .nodes()
                .into_iter()
                .filter(|(_, node)| !node.is_announced());
            let all_known = joined.into_iter().all(|(id, _)| software.contains_key(&id));
            tokio::time::sleep(if all_known { INTERVAL } else { SOON }).await;
        }
    }
}
