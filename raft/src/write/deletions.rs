//! Holds a deletion back until the earlier REGISTERs of its name are committed, at every member that responds.
//!
//! A member that answers on receipt says `OK` before it proposes the name. Without this wait, a deletion could reach the
//! log first, and the REGISTER would bring the name back.
//!
//! Members are polled, and respond at once. A request that waited at the peer would occupy one of its few connections,
//! and a slow commit would look like a dead peer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::Semaphore;

use crate::cluster_state::view::ClusterView;
use crate::consensus::registry_state::RegistryState;
use crate::owner::SharedOwner;
use crate::peer::client::{MAX_IDLE_CONNECTIONS, PeerClient};
use crate::peer::message::UndecidedRegistersRequest;
use crate::timing::RPC_TIMEOUT;
use crate::write::batcher::Batcher;
use crate::write::resource_limits::ResourceLimits;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The bound of the first poll. Later polls stop at the REGISTER that the member has reported, so newer ones do not count.
const ALL_REGISTERS: u64 = u64::MAX;

/// More concurrent polls would open connections, which evict those for votes and reads at the peer.
pub(crate) const MAX_CONCURRENT_POLLS: usize = MAX_IDLE_CONNECTIONS as usize;

/// Orders deletions after the REGISTERs that precede them.
pub(crate) struct DeletionGate {
    pub(crate) owner: SharedOwner,
    pub(crate) batcher: Arc<Batcher>,
    pub(crate) resource_limits: Arc<ResourceLimits>,
    pub(crate) state: Arc<RegistryState>,
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    /// Has [`MAX_CONCURRENT_POLLS`] permits.
    pub(crate) polls: Semaphore,
}

impl DeletionGate {
    /// Waits until an event may be submitted. Only deletions wait.
    pub(crate) async fn wait(&self, event: &Event) {
        let (topic, channel) = match event {
            Event::DeleteTopic { topic } => (topic, None),
            Event::DeleteChannel { topic, channel } => (topic, Some(channel)),
            _ => return,
        };
        let mut awaited =
            Vec::from_iter(self.view.nodes().into_keys().map(|id| (id, ALL_REGISTERS)));
        loop {
            // In a burst of deletions, waiting this long stands in for the first poll of the peers, which have usually
            // committed by then. A peer that has reported a REGISTER is still polled.
            let permit = tokio::time::timeout(RPC_TIMEOUT, self.polls.acquire()).await;
            if permit.is_err() {
                awaited
                    .retain(|(id, through)| *id == self.view.own_id() || *through < ALL_REGISTERS);
            }
            let polls = awaited.into_iter().map(|(id, through)| async move {
                let request = UndecidedRegistersRequest {
                    topic: topic.clone(),
                    channel: channel.cloned(),
                    through,
                };
                Some((id, self.poll(id, request).await?))
            });
            awaited = join_all(polls).await.into_iter().flatten().collect();
            drop(permit);
            if awaited.is_empty() {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls one member. Deletions must keep working if it is away, does not respond, or does not know the request.
    async fn poll(&self, id: MemberId, request: UndecidedRegistersRequest) -> Option<u64> {
        if id == self.view.own_id() {
            return self.respond(&request);
        }
        if self
            .state
            .read(|db| db.member(id).is_some_and(|row| row.away.is_some()))
        {
            return None;
        }
        let node = self.view.node(id)?;
        self.peers
            .call(id, &node, request, RPC_TIMEOUT)
            .await
            .ok()?
    }

    /// Responds to a poll.
    pub(crate) fn respond(&self, request: &UndecidedRegistersRequest) -> Option<u64> {
        let (topic, channel) = (&request.topic, request.channel.as_deref());
        if channel.is_none() && request.through == ALL_REGISTERS {
            // Only the first poll has no bound, and it is how a member learns of the deletion.
            self.owner.lock().begin_topic_deletion(topic);
        }
        if !self.batcher.is_first_batch_applied() || self.resource_limits.is_read_only() {
            // A member that is starting or read-only proposes no names, and a deletion may be what frees its disk.
            return None;
        }
        self.owner
            .lock()
            .undecided_registers(topic, channel, request.through)
    }
}
