//! Assembles the body of GET /coverage: on how many of its topic's nsqds each channel exists.

use std::sync::Arc;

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
            self.write_topic_coverage(&topic, channel, writer)?;
            writer.write_raw(b"}");
            writer.end_page()?;
        }
        writer.write_raw(b"}}");
        Ok(())
    }

    fn write_topic_coverage(
        &self,
        topic: &str,
        only: Option<&str>,
        writer: &mut impl BodyWriter,
    ) -> Result<(), BuildError> {
        let mut channels = match only {
            Some(channel) => {
                let key = self.read(|db| db.shared_key(topic, Some(channel)));
                Vec::from_iter(key.and_then(|(_, listed)| listed))
            }
            None => self.channels_after(topic, None),
        };
        let mut is_first = true;
        while let Some(last) = channels.last() {
            // Naming the nsqds for every channel would multiply the size of the response by their number.
            let coverages = self.count_nsqds(topic, &channels, only.is_some(), writer)?;
            for (channel, coverage) in channels.iter().zip(&coverages) {
                write_separator(&mut is_first, writer);
                writer.write_json(&**channel);
                writer.write_raw(b":");
                writer.write_json(coverage);
            }
            if only.is_some() {
                break;
            }
            channels = self.channels_after(topic, Some(last));
        }
        Ok(())
    }

    /// Returns the coverage of each channel, in the same order.
    fn count_nsqds(
        &self,
        topic: &str,
        channels: &[Arc<str>],
        with_addresses: bool,
        writer: &mut impl BodyWriter,
    ) -> Result<Vec<ChannelCoverage>, BuildError> {
        let empty = ChannelCoverage {
            present: 0,
            missing: 0,
            missing_on: with_addresses.then(Vec::new),
        };
        let mut coverages = vec![empty; channels.len()];
        let mut cursor = None;
        loop {
            cursor = self.read(|db| {
                db.coverage_after(topic, channels, cursor, |nsqd, index, has_channel| {
                    let coverage = &mut coverages[index];
                    if has_channel {
                        coverage.present += 1;
                        return;
                    }
                    coverage.missing += 1;
                    if let Some(addresses) = &mut coverage.missing_on {
                        addresses.push(join_host_port(&nsqd.broadcast_address, nsqd.tcp_port));
                    }
                })
            });
            writer.end_page()?;
            if cursor.is_none() {
                return Ok(coverages);
            }
        }
    }
}
