//! Assembles the body of GET /coverage: on how many of its topic's nsqds each channel exists.

use raftlookupd_raft::storage::registry::db::CoverageScan;

use super::json::write_separator;
use super::paging::{RegistrySource, RegistryView};
use crate::api::ChannelCoverage;
use crate::http::response_pool::{BodyWriter, BuildError};
use crate::net::address::join_host_port;

impl<S: RegistrySource> RegistryView<'_, S> {
    /// GET /coverage, for all topics or one, and for all of their channels or one.
    pub(in crate::http) fn write_coverage(
        &self,
        topic: Option<&str>,
        channel: Option<&str>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let topics = match topic {
            Some(topic) => vec![topic.into()],
            None => self.all_topics(writer)?,
        };
        writer.write_raw(b"{\"topics\":{");
        let mut is_first = true;
        for topic in topics {
            write_separator(&mut is_first, writer);
            writer.write_json(&*topic);
            writer.write_raw(b":{");
            match channel {
                Some(channel) => self.write_channel_coverage(&topic, channel, writer)?,
                None => self.write_topic_coverage(&topic, writer)?,
            }
            writer.write_raw(b"}");
            writer.end_page()?;
        }
        writer.write_raw(b"}}");
        Ok(())
    }

    /// Writes only counts, because naming the nsqds of every channel would multiply the size by their number.
    fn write_topic_coverage(
        &self,
        topic: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        // The names come first, or a channel that is created during the scan would seem to be missing.
        let mut pages = Vec::new();
        let mut page = self.channels_after(topic, None);
        while let Some(last) = page.last() {
            let next = self.channels_after(topic, Some(last));
            pages.push(std::mem::replace(&mut page, next));
            writer.end_page()?;
        }
        let mut scan = CoverageScan::default();
        while !pages.is_empty() && !self.read(|db| scan.step(db, topic)) {
            writer.end_page()?;
        }
        let mut is_first = true;
        for page in pages {
            for channel in page {
                let present = scan.channel_nsqds(&channel);
                let coverage = ChannelCoverage {
                    present,
                    missing: scan.topic_nsqds() - present,
                    missing_on: None,
                };
                write_separator(&mut is_first, writer);
                write_entry(&channel, &coverage, writer);
            }
            writer.end_page()?;
        }
        Ok(())
    }

    fn write_channel_coverage(
        &self,
        topic: &str,
        channel: &str,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        if self
            .read(|db| db.shared_key(topic, Some(channel)))
            .is_none()
        {
            return Ok(());
        }
        let (mut present, mut missing_on, mut cursor) = (0, Vec::new(), None);
        loop {
            cursor = self.read(|db| {
                db.channel_coverage_after(topic, channel, cursor, |nsqd, has_channel| {
                    if has_channel {
                        present += 1;
                    } else {
                        missing_on.push(join_host_port(&nsqd.broadcast_address, nsqd.tcp_port));
                    }
                })
            });
            writer.end_page()?;
            if cursor.is_none() {
                break;
            }
        }
        let coverage = ChannelCoverage {
            present,
            missing: missing_on.len(),
            missing_on: Some(missing_on),
        };
        write_entry(channel, &coverage, writer);
        Ok(())
    }
}

fn write_entry(channel: &str, coverage: &ChannelCoverage, writer: &mut impl BodyWriter) {
    writer.write_json(channel);
    writer.write_raw(b":");
    writer.write_json(coverage);
}
