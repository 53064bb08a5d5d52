//! Measures how many entries each voter could commit as the leader, so that a slow leader can find a faster one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::registry::values::MemberId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster_state::view::ClusterView;
use crate::consensus::durable_index::DurableIndex;
use crate::peer::client::PeerClient;
use crate::peer::message::{CommitProbeRequest, ProbeEntryRequest};

/// A probe entry is larger than a packet, since a network may drop only large packets.
const PROBE_ENTRY_BYTES: usize = 2048;

/// Keeps a commit probe cheap.
const MIN_PROBE_ENTRY_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for the results of the other members after the end of a probe.
pub(super) const PROBE_RESULT_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest probe that a leader may request.
const MAX_PROBE_DURATION: Duration = Duration::from_secs(30);

/// Measures how many entries this member could commit as the leader.
#[derive(Clone)]
pub(crate) struct CommitProbe {
    pub(crate) view: ClusterView,
    pub(crate) peers: PeerClient,
    pub(crate) durable_index: DurableIndex,
}

impl CommitProbe {
    /// Runs a probe at all voters at once. Returns this member's result, and those of the others.
    pub(crate) async fn run_at_all_voters(
        &self,
        duration: Duration,
    ) -> (u32, Vec<(MemberId, u32)>) {
        let peers = &self.peers;
        let probes = self
            .view
            .other_voters()
            .into_iter()
            .map(|(id, node)| async move {
                let request = CommitProbeRequest { duration };
                let commits = peers.call(id, &node, request, duration + PROBE_RESULT_TIMEOUT);
                (id, commits.await.unwrap_or(0))
            });
        tokio::join!(biased; self.run(duration), join_all(probes))
    }

    /// Sends dummy entries to all voters for this long, each after a majority has acknowledged the previous one.
    /// Returns how many entries each member of a majority has acknowledged.
    pub(crate) async fn run(&self, duration: Duration) -> u32 {
        let mut acks = BTreeMap::new();
        let committed = self.send_entries(duration, &mut acks).await;
        // If packets are lost, the followers take turns in acknowledging entries, and each of them is slow.
        let has_quorum = |count: &u32| {
            let followers = acks
                .iter()
                .filter(|(_, acks)| *acks >= count)
                .map(|(id, _)| *id);
            self.view
                .is_quorum(&followers.chain([self.view.own_id()]).collect())
        };
        (1..=committed).rfind(has_quorum).unwrap_or(0)
    }

    /// Returns the number of entries that some majority has acknowledged, and counts the responses of each follower.
    async fn send_entries(&self, duration: Duration, acks: &mut BTreeMap<MemberId, u32>) -> u32 {
        let duration = duration.min(MAX_PROBE_DURATION);
        // The first entry does not count, because it may wait for new connections. Over long links, a member that has to
        // dial would otherwise seem much slower than an equal one that does not.
        let (mut end, mut is_warm) = (Instant::now() + 2 * duration, false);
        let (mut calls, mut in_flight) = (JoinSet::new(), BTreeSet::new());
        let mut count = 0;
        loop {
            let next =
                Instant::now() + MIN_PROBE_ENTRY_INTERVAL.max(self.durable_index.sync_time());
            let mut acknowledged = BTreeSet::from([self.view.own_id()]);
            while !self.view.is_quorum(&acknowledged) {
                // The timeout below never fires while a result is ready, as one always is if several voters are down.
                if Instant::now() >= end {
                    return count;
                }
                // Like openraft, send a follower one message at a time.
                for (id, node) in self.view.other_voters() {
                    if !acknowledged.contains(&id) && in_flight.insert(id) {
                        let peers = self.peers.clone();
                        calls.spawn(async move {
                            let entry = ProbeEntryRequest(vec![0; PROBE_ENTRY_BYTES]);
                            // The timeout is longer than the probe, whose end must not count as a failure of the peer.
                            let response = peers
                                .call(id, &node, entry, 3 * duration + PROBE_RESULT_TIMEOUT)
                                .await;
                            (id, response.is_ok().then_some(count))
                        });
                    }
                }
                match tokio::time::timeout_at(end, calls.join_next()).await {
                    Ok(Some(Ok((id, responded)))) => {
                        in_flight.remove(&id);
                        *acks.entry(id).or_default() += u32::from(responded.is_some());
                        if responded == Some(count) {
                            acknowledged.insert(id);
                        } else if responded.is_none() {
                            // The peer does not respond, so avoid a busy loop.
                            tokio::time::sleep(MIN_PROBE_ENTRY_INTERVAL).await;
                        }
                    }
                    Ok(Some(Err(_))) => {}
                    Ok(None) | Err(_) => return count,
                }
            }
            if !std::mem::replace(&mut is_warm, true) {
                end = Instant::now() + duration;
                acks.clear();
                continue;
            }
            // While the disk hangs, `next` lies as far ahead as the hang has lasted.
            tokio::time::sleep_until(next.min(end)).await;
            if Instant::now() >= end {
                return count;
            }
            count += 1;
        }
    }

    /// Acknowledges a probe entry after the time that an fsync would take.
    pub(crate) async fn acknowledge(&self) {
        tokio::time::sleep(self.durable_index.sync_time()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::message::Response;
    use crate::tests::fixtures::{FakeHosts, FakeMetrics, fake_peers, run};

    #[test]
    fn a_probe_ends_on_time_although_most_voters_refuse_connections() {
        run(async {
            let probe = CommitProbe {
                view: FakeMetrics::new(&[&[1, 2, 3, 4, 5]], Some(1)).view(),
                peers: FakeHosts::default().verifier_and_client().1,
                durable_index: DurableIndex::new(0),
            };
            let duration = Duration::from_millis(500);
            let commits = tokio::time::timeout(3 * duration, probe.run(duration)).await;
            assert_eq!(commits, Ok(0));
        });
    }

    #[test]
    fn a_probe_ends_on_time_however_long_the_disk_has_hung() {
        run(async {
            let metrics = FakeMetrics::new(&[&[1, 2, 3]], Some(1));
            let probe = CommitProbe {
                view: metrics.view(),
                peers: fake_peers(|_, _| async { Response::ProbeEntry(()) }),
                durable_index: DurableIndex::new(0),
            };
            let _never_synced = probe.durable_index.record_written(0);
            tokio::time::sleep(Duration::from_secs(3600)).await;
            let (started_at, duration) = (Instant::now(), Duration::from_millis(500));
            assert_eq!(probe.run(duration).await, 0);
            assert_eq!(started_at.elapsed(), duration);
        });
    }
}
