//! Converts single producers, nodes and pinned names to their JSON.

use std::sync::Arc;

use raftlookupd_raft::storage::registry::db::{OwnedProducer, ProducerView};
use raftlookupd_raft::storage::registry::rows::Pin;

use crate::api::{DebugProducer, ListedNsqd, PinnedName, Producer, ScrapeLabels, ScrapeTarget};
use crate::http::response_pool::BodyWriter;
use crate::net::address::join_host_port;

/// Writes the JSON of a [`Producer`] by hand. The serializer would take most of the time of a large lookup, because it
/// also scans the field names for characters to escape.
pub(super) fn write_producer(view: ProducerView<'_>, writer: &mut impl BodyWriter) {
    let Producer {
        remote_address,
        hostname,
        broadcast_address,
        tcp_port,
        http_port,
        version,
        topology_zone,
        topology_region,
    } = Producer::from(view);
    writer.write_raw(b"{\"remote_address\":");
    write_string(remote_address, writer);
    writer.write_raw(b",\"hostname\":");
    write_string(hostname, writer);
    writer.write_raw(b",\"broadcast_address\":");
    write_string(broadcast_address, writer);
    writer.write_raw(b",\"tcp_port\":");
    writer.write_json(&tcp_port);
    writer.write_raw(b",\"http_port\":");
    writer.write_json(&http_port);
    writer.write_raw(b",\"version\":");
    write_string(version, writer);
    writer.write_raw(b",\"topology_zone\":");
    write_string(topology_zone, writer);
    writer.write_raw(b",\"topology_region\":");
    write_string(topology_region, writer);
    writer.write_raw(b"}");
}

fn write_string(text: &str, writer: &mut impl BodyWriter) {
    let is_plain = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    if text.bytes().all(is_plain) {
        writer.write_raw(b"\"");
        writer.write_raw(text.as_bytes());
        writer.write_raw(b"\"");
    } else {
        writer.write_json(text);
    }
}

impl From<(Pin, bool)> for PinnedName {
    fn from((pin, listed): (Pin, bool)) -> Self {
        PinnedName {
            topic: pin.topic,
            channel: pin.channel,
            set: pin.set,
            listed,
        }
    }
}

pub(super) fn write_node(
    producer: &OwnedProducer,
    topics: &[(Arc<str>, bool)],
    writer: &mut impl BodyWriter,
) {
    writer.write_json(&ListedNsqd {
        producer: Producer::from(producer.view()),
        tombstones: topics.iter().map(|(_, tombstoned)| *tombstoned).collect(),
        topics: topics.iter().map(|(name, _)| &**name).collect(),
    });
}

pub(super) fn write_separator(is_first: &mut bool, writer: &mut impl BodyWriter) {
    if !std::mem::take(is_first) {
        writer.write_raw(b",");
    }
}

impl<'a> ScrapeTarget<&'a str> {
    /// `None` if the nsqd has announced a port that nothing can listen on.
    pub(super) fn new(nsqd: &'a OwnedProducer, port: Option<u16>) -> Option<Self> {
        let OwnedProducer { id, info, .. } = nsqd;
        let port = port
            .or(info.http_port.try_into().ok())
            .filter(|port| *port > 0)?;
        Some(ScrapeTarget {
            targets: [join_host_port(&id.broadcast_address, port)],
            labels: ScrapeLabels {
                broadcast_address: &id.broadcast_address,
                hostname: &info.hostname,
                tcp_port: id.tcp_port.to_string(),
                http_port: info.http_port.to_string(),
                version: &info.version,
                topology_zone: &info.topology_zone,
                topology_region: &info.topology_region,
            },
        })
    }
}

impl<'a> From<ProducerView<'a>> for Producer<&'a str> {
    fn from(view: ProducerView<'a>) -> Self {
        Producer {
            remote_address: view.remote_address,
            hostname: &view.info.hostname,
            broadcast_address: &view.id.broadcast_address,
            tcp_port: view.id.tcp_port,
            http_port: view.info.http_port,
            version: &view.info.version,
            topology_zone: &view.info.topology_zone,
            topology_region: &view.info.topology_region,
        }
    }
}

/// Go's zero time in nanoseconds since the epoch, after overflow.
const GO_ZERO_TIME_NANOS: i64 = -6_795_364_578_871_345_152;

impl<'a> From<(ProducerView<'a>, Option<u64>)> for DebugProducer<&'a str> {
    fn from((view, tombstoned_at): (ProducerView<'a>, Option<u64>)) -> Self {
        let nanos = |millis: u64| i64::try_from(millis).unwrap_or(0).saturating_mul(1_000_000);
        DebugProducer {
            broadcast_address: &view.id.broadcast_address,
            hostname: &view.info.hostname,
            http_port: view.info.http_port,
            id: view.remote_address,
            // PINGs are not replicated, so this is the start of the session.
            last_update: nanos(view.attached_at),
            tcp_port: view.id.tcp_port,
            tombstoned: tombstoned_at.is_some(),
            tombstoned_at: tombstoned_at.map_or(GO_ZERO_TIME_NANOS, nanos),
            topology_region: &view.info.topology_region,
            topology_zone: &view.info.topology_zone,
            version: &view.info.version,
        }
    }
}
