//! Lets a leader with slow writes find out whether another member could do better, and resign.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::view::View;
use crate::consensus::durable_index::DurableIndex;
use crate::members::handover::Handover;
use crate::peer::client::PeerClient;
use crate::peer::message::{TrialEntry, TryCommits};
use crate::watch::leadership::{self, COMPARES_AGAIN, Rules, STANDS_LAST, Slowness};
use crate::write::proposer::Proposer;

/// Interval between checks of the leader's writes.
const INTERVAL: Duration = Duration::from_millis(100);

/// Size of an entry in a trial: longer than a packet, since long packets may be lost on their own.
const ENTRY: usize = 2048;

/// The shortest time between two entries of a trial, so that it costs little.
const PAUSE: Duration = Duration::from_millis(20);

/// Time for the others' results to arrive.
const ANSWER: Duration = Duration::from_secs(1);

/// The longest trial that a leader may ask for.
const LONGEST: Duration = Duration::from_secs(30);

/// Tries how many entries this member could commit if it led.
#[derive(Clone)]
pub(crate) struct CommitTrial {
    pub(crate) view: View,
    pub(crate) peers: PeerClient,
    pub(crate) durable: DurableIndex,
}

impl CommitTrial {
    /// Sends entries to all voters for this long, each when a majority has acknowledged the last one.
    /// Returns how many were.
    pub(crate) async fn run(&self, duration: Duration) -> u32 {
        let end = Instant::now() + duration.min(LONGEST);
        let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
        let mut number = 0;
        loop {
            let next = Instant::now() + PAUSE.max(self.durable.sync_time());
            let mut acknowledged = BTreeSet::from([self.view.me()]);
            while !self.view.is_quorum(&acknowledged) {
                // Like openraft, it sends a follower one message at a time.
                for (id, node) in self.view.other_voters() {
                    if !acknowledged.contains(&id) && called.insert(id) {
                        let peers = self.peers.clone();
                        calls.spawn(async move {
                            let entry = TrialEntry(vec![0; ENTRY]);
                            // Longer than the trial, whose end is no failure of the peer.
                            let answer = peers.call(id, &node, entry, LONGEST).await;
                            (id, answer.is_ok().then_some(number))
                        });
                    }
                }
                match tokio::time::timeout_at(end, calls.join_next()).await {
                    Ok(Some(Ok((id, answered)))) => {
                        called.remove(&id);
                        if answered == Some(number) {
                            acknowledged.insert(id);
                        } else if answered.is_none() {
                            // It does not answer, so it need not be asked in a loop.
                            tokio::time::sleep(PAUSE).await;
                        }
                    }
                    Ok(Some(Err(_))) => {}
                    Ok(None) | Err(_) => return number,
                }
            }
            tokio::time::sleep_until(next).await;
            if Instant::now() >= end {
                return number;
            }
            number += 1;
        }
    }

    /// Acknowledges an entry of a trial when a sync would have made it durable.
    pub(crate) async fn acknowledge(&self) {
        tokio::time::sleep(self.durable.sync_time()).await;
    }
}

/// Watches the writes of this member while it leads.
pub(crate) struct WriteWatch {
    pub(crate) rules: Rules,
    pub(crate) trial: CommitTrial,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) handover: Arc<Handover>,
}

impl WriteWatch {
    /// Runs until the member stops.
    pub(crate) async fn run(self) {
        let view = &self.trial.view;
        let mut slowness = Slowness::new(now());
        let mut compares_after = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let is_slow = view.leads() && self.proposer.slowest() > self.rules.slow();
            slowness.check(now(), is_slow);
            let stays = self.handover.resignation.stays() || Instant::now() < compares_after;
            if !is_slow || !slowness.is_lasting() || stays {
                continue;
            }
            if let Some(better) = self.find_better().await
                && view.leads()
            {
                tracing::warn!(
                    better,
                    "writes are slow, and another member could do better: resigning as leader"
                );
                self.handover.resignation.stand_last_for(STANDS_LAST);
                if !self.handover.resign(self.rules.resignation()).await {
                    tracing::warn!("no other member has taken over: leading on");
                    compares_after = Instant::now() + STANDS_LAST;
                    continue;
                }
                slowness = Slowness::new(now());
            }
            compares_after = Instant::now() + COMPARES_AGAIN;
        }
    }

    /// Finds a voter that could commit clearly more entries.
    async fn find_better(&self) -> Option<String> {
        let duration = self.rules.trial();
        let mut trials = JoinSet::new();
        for (id, node) in self.trial.view.other_voters() {
            let peers = self.trial.peers.clone();
            trials.spawn(async move {
                let deadline = duration + ANSWER;
                let count = peers
                    .call(id, &node, TryCommits { duration }, deadline)
                    .await;
                (count.unwrap_or(0), node.name)
            });
        }
        let own = self.trial.run(duration).await;
        let (best, name) = trials.join_all().await.into_iter().max()?;
        tracing::debug!(own, best, name, "writes are slow: compared the members");
        leadership::resigns(own, best).then_some(name)
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}
