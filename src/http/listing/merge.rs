//! Merges pending registrations into lists of names, and into the producers of a lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{OwnedProducer, ProducerView};
use raftlookupd_raft::storage::registry::values::ProducerId;

use super::json::{write_producer, write_separator};
use crate::http::response_pool::{BodyWriter, BuildError};
use crate::nsqd::owner::{PendingNsqd, PendingRegistrations};

/// Applies pending registrations to the producers of a lookup.
pub(super) struct PendingMerger<'a> {
    pending: &'a PendingRegistrations,
    /// The pending nsqds that no page has listed so far.
    unlisted: BTreeMap<&'a ProducerId, &'a PendingNsqd>,
    doubtful: Vec<OwnedProducer>,
}

impl<'a> PendingMerger<'a> {
    pub(super) fn new(pending: &'a PendingRegistrations) -> Self {
        PendingMerger {
            pending,
            unlisted: pending.nsqds.iter().collect(),
            doubtful: Vec::new(),
        }
    }

    /// Writes the producers that are neither hidden nor doubtful, and returns where each begins.
    pub(super) fn write_page<'db>(
        &mut self,
        views: impl Iterator<Item = ProducerView<'db>>,
        json: &mut Vec<u8>,
    ) -> Box<[usize]> {
        let mut offsets = Vec::new();
        for view in views {
            self.unlisted.remove(view.id);
            if self.pending.doubtful.contains(view.id) {
                self.doubtful.push(view.into());
            } else if !self.pending.omits(view.id) {
                write_separator(&mut json.is_empty(), json);
                offsets.push(json.len());
                write_producer(view, json);
            }
        }
        offsets.into()
    }

    /// The pending nsqds that no page has listed. They follow the last page.
    pub(super) fn added(&self) -> impl Iterator<Item = &OwnedProducer> {
        self.unlisted.values().map(|nsqd| &nsqd.producer)
    }

    /// The nsqds that come last.
    pub(super) fn doubtful(&self) -> &[OwnedProducer] {
        &self.doubtful
    }
}

/// Writes a sorted list of names, reading pages until one is empty, and merges the pending names into it.
pub(super) fn write_names(
    read_page: impl Fn(Option<&str>) -> Vec<Arc<str>>,
    pending: &BTreeSet<Arc<str>>,
    writer: &mut impl BodyWriter,
) -> Result<(), BuildError> {
    writer.write_raw(b"[");
    let mut is_first = true;
    let mut pending = pending.iter().peekable();
    let mut items = read_page(None);
    while let Some(last) = items.last() {
        for name in &items {
            while let Some(earlier) = pending.next_if(|pending| *pending < name) {
                write_separator(&mut is_first, writer);
                writer.write_json(&**earlier);
            }
            pending.next_if_eq(&name);
            write_separator(&mut is_first, writer);
            writer.write_json(&**name);
        }
        writer.end_page()?;
        items = read_page(Some(last));
    }
    for name in pending {
        write_separator(&mut is_first, writer);
        writer.write_json(&**name);
    }
    writer.write_raw(b"]");
    Ok(())
}
