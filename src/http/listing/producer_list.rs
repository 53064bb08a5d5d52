//! Writes the producers of a lookup: the connected ones first, because consumers dial in order.

use raftlookupd_raft::storage::registry::db::{ListedProducer, OwnedProducer};
use raftlookupd_raft::storage::registry::rows::ProducerNumber;

use super::json::{write_producer, write_separator};
use super::merge::PendingMerger;
use super::order::ProducerOffsets;
use super::paging::{RegistrySource, RegistryView};
use super::reuse::{PreviousResponse, WrittenPage, split_into_pages};
use crate::http::response_pool::{BodyWriter, BuildError};

/// The list while it is being written.
pub(super) struct ProducerList<'a, S> {
    registry: &'a RegistryView<'a, S>,
    topic: &'a str,
    previous: Option<&'a PreviousResponse>,
    merger: PendingMerger<'a>,
    pages: Vec<WrittenPage>,
    /// Where each producer begins in the body.
    offsets: Vec<usize>,
}

impl<'a, S: RegistrySource> ProducerList<'a, S> {
    pub(super) fn new(
        registry: &'a RegistryView<'a, S>,
        topic: &'a str,
        previous: Option<&'a PreviousResponse>,
    ) -> Self {
        ProducerList {
            registry,
            topic,
            // Pending registrations must be compared with each producer.
            previous: previous.filter(|_| registry.pending.is_empty()),
            merger: PendingMerger::new(registry.pending),
            pages: Vec::new(),
            offsets: Vec::new(),
        }
    }

    /// Writes the sorted producers of the registry, and the pending ones. Returns the pages that a later response may copy,
    /// and where the connected nsqds are.
    pub(super) fn write(
        mut self,
        listed: &[ListedProducer],
        writer: &mut impl BodyWriter,
    ) -> Result<(Vec<WrittenPage>, ProducerOffsets), BuildError> {
        let numbers = Vec::from_iter(listed.iter().map(|listed| listed.number));
        let (present, absent) =
            numbers.split_at(listed.partition_point(|listed| !listed.is_absent));
        self.write_pages(present, writer)?;
        let present_count = self.offsets.len();
        self.write_pages(absent, writer)?;
        for nsqd in self.merger.added() {
            write_one(nsqd, &mut self.offsets, writer);
        }
        // If this member's sessions have changed the list, they have also decided which nsqds are doubtful. All others are
        // connected, even if the registry calls them absent.
        let pending = self.registry.pending;
        let connected_count = if pending.nsqds.is_empty() && pending.doubtful.is_empty() {
            present_count
        } else {
            self.offsets.len()
        };
        for nsqd in self.merger.doubtful() {
            write_one(nsqd, &mut self.offsets, writer);
        }
        self.offsets.push(writer.position() + ",".len());
        self.offsets.truncate(connected_count + 1);
        // Absent nsqds come last in the body, whatever their numbers.
        self.pages
            .sort_by(|one, other| one.producers.cmp(&other.producers));
        Ok((self.pages, self.offsets.into()))
    }

    fn write_pages(
        &mut self,
        numbers: &[ProducerNumber],
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let registry = self.registry;
        // The writer may wait for memory, which it must not do while the registry is locked.
        let mut json = Vec::new();
        for producers in split_into_pages(numbers, registry.producers_per_page) {
            json.clear();
            let offsets = registry.read(|db| {
                if let Some(previous) = self.previous
                    && let Some(page) = previous.unchanged_page(producers, db)
                {
                    let slices = previous.body.slices(page.bytes.clone());
                    slices.for_each(|slice| json.extend_from_slice(slice));
                    return page.offsets.clone();
                }
                let views =
                    db.listed_producers_among(self.topic, producers, registry.query_context);
                self.merger.write_page(views, &mut json)
            });
            if !offsets.is_empty() {
                write_separator(&mut self.offsets.is_empty(), writer);
            }
            let start = writer.position();
            writer.write_raw(&json);
            writer.end_page()?;
            self.offsets
                .extend(offsets.iter().map(|offset| start + offset));
            if offsets.len() == producers.len() {
                self.pages.push(WrittenPage {
                    producers: producers.into(),
                    bytes: start..writer.position(),
                    offsets,
                });
            }
        }
        Ok(())
    }
}

fn write_one(nsqd: &OwnedProducer, offsets: &mut Vec<usize>, writer: &mut impl BodyWriter) {
    write_separator(&mut offsets.is_empty(), writer);
    offsets.push(writer.position());
    write_producer(nsqd.view(), writer);
}
