//! Moves a registry out of a cluster, and builds a new cluster from existing data.
//!
//! - [`backup`]: writes a copy of the registry for use outside the cluster.
//! - [`restore`]: prepares the data path of a new cluster from a backup.
//! - [`recovery`]: inspects a data path, and turns it into a new cluster after the quorum is lost.

pub mod backup;
pub mod recovery;
pub mod restore;

#[cfg(test)]
mod tests {
    use raftlookupd_storage::event::Event;
    use raftlookupd_storage::registry::values::{PeerInfo, ProducerId};

    /// The events of an nsqd that connects, and registers `orders/billing`.
    pub(super) fn nsqd_with_channel() -> Vec<Event> {
        let producer = ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        };
        let attach = Event::Attach {
            producer: producer.clone(),
            remote_address: "h1:50000".into(),
            info: PeerInfo::default(),
            at: 1,
        };
        vec![
            attach,
            Event::Claim {
                producer,
                topic: "orders".into(),
                channel: Some("billing".into()),
            },
        ]
    }
}
