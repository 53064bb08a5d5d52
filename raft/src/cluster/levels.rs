//! Tracks the software versions of the members, and checks whether all of them can read an event.
//!
//! Members exchange versions in the handshake. Two followers make one, too, since they ask each other for reports.
//!
//! A level that the registry uses stays: members below it could not read the registry. So a member that is down, and was
//! not met since the leader started, does not take it back.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftlookupd_storage::event::Event;
use raftlookupd_storage::feature_level::{self, LEVEL, Level, UNKNOWN};
use raftlookupd_storage::registry::values::MemberId;

use crate::cluster::view::View;
use crate::error::{Error, Result};
use crate::peer::speakers::{Software, Speakers};

/// The software versions of the cluster, as far as this member knows them.
#[derive(Clone)]
pub(crate) struct Levels {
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

    /// Whether the version of every member that has joined is known.
    pub(crate) fn are_known(&self) -> bool {
        let software = self.software();
        let mut nodes = self.view.nodes().into_iter();
        nodes.all(|(id, node)| node.is_announced() || software.contains_key(&id))
    }
}
