//! Checks at the start whether this process is fenced, and recovers from a rollback by the rules of
//! [`fencing`](crate::node::fencing).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;

use crate::cluster_state::identity::{OwnMembership, relearn};
use crate::cluster_state::rollback_file::{self, StoredRollback};
use crate::config::MemberConfig;
use crate::consensus::log_store::log_info;
use crate::environment::Environment;
use crate::error::{Error, Result};
use crate::health::describe_rollback;
use crate::node::fencing::describe_fence_reason;
use crate::node::fencing::forks::set_aside_at_next_start;
use crate::node::fencing::quorum_confirmation::{
    Unconfirmed, peer_addresses, request_confirmation,
};
use crate::node::startup::OpenedMember;
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::FenceReason;
use crate::peer::identity::rollback::WitnessRecords;
use crate::peer::message::{LogInfo, LogInfoRequest};
use crate::runtime::run_blocking;
use crate::timing::CONNECT_AND_RPC_TIMEOUT;

/// Interval between attempts to find a cluster with a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between log lines while there is no leader.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The other members may be about to elect a leader. They need this member's vote only if they cannot.
const RELEARN_DELAY: Duration = Duration::from_secs(2);

/// What the operator of a restored member that waits can do.
const WAITING_ADVICE: &str = "Do not restart this member from the old copy again, because it would forget what it was \
    told; an ordinary restart is safe. If the other members have a leader, stop this member, run raftlookupd recover \
    --set-aside --data-path=DIR, and start it with the current members in --initial-cluster. Otherwise, start the members \
    that are down, first the one with the newest data. If none is down, restart this member with all current members in \
    --initial-cluster, including any that is still joining. If that gives no quorum, or members are lost for good, stop all \
    members, and run raftlookupd recover at the member with the newest data";

/// Opens the data path, and bootstraps or joins a cluster. If the peers' records show that the data path was rolled
/// back, the member relearns its history from them, or sets the data aside and starts over.
pub(in crate::node) async fn open_and_join(
    environment: Environment,
    config: MemberConfig,
) -> Result<(OpenedMember, OwnMembership)> {
    let config = Arc::new(config);
    loop {
        let mut opened = OpenedMember::open(&environment, config.clone()).await?;
        let stored = opened.load_rollback().await?;
        // Raft has not started yet, so a process that is fenced here has neither voted nor acknowledged anything.
        match opened.check_fencing().await {
            None => {
                let own = opened.bootstrap_or_join(environment.random).await?;
                return Ok((opened, own));
            }
            Some(fence_reason @ FenceReason::DuplicateNode { .. }) => {
                // Only the operator knows which of the two processes should run, so the data stays untouched.
                return Err(Error::Membership(describe_fence_reason(&fence_reason)));
            }
            Some(FenceReason::RolledBack { reported_by }) => {
                // Either outcome changes the data path, so the next iteration opens and checks it again.
                recover_from_rollback(opened, &reported_by, stored).await?;
            }
        }
    }
}

impl OpenedMember {
    /// Stops serving peers, and returns the store.
    async fn close(mut self) -> Store {
        self.stop.cancel();
        self.tasks.shutdown().await;
        self.store
    }

    /// Fences this process for the stored records, as if their witnesses had just responded with them. Returns the
    /// records that count.
    async fn load_rollback(&self) -> Result<WitnessRecords> {
        let data_path = self.config.data_path.clone();
        let (me, instance) = (self.local_identity.clone(), self.identity.instance);
        run_blocking(move || {
            let Some(stored) = rollback_file::load(&data_path)? else {
                return Ok(WitnessRecords::new());
            };
            let cluster = me.cluster_node_id().map(|own| own.cluster);
            if stored.is_about(cluster, instance) {
                for (witness, shown) in stored.records {
                    // The operator may have put the newest files back.
                    if !me.covers_peer_record(&shown.record) {
                        me.fence_unless_forked(witness, shown);
                    }
                }
            }
            let records = me.rollback.fencing_records();
            if records.is_empty() {
                // Otherwise they would count again when the boot history has dropped their boots.
                rollback_file::remove(&data_path)?;
            }
            Ok(records)
        })
        .await
    }

    /// Stores the records that have fenced this process, unless they are the `stored` ones.
    async fn store_rollback(&self, stored: &mut WitnessRecords) -> Result<()> {
        let me = &self.local_identity;
        let records = me.rollback.fencing_records();
        let Some(own) = me.cluster_node_id().filter(|_| records != *stored) else {
            return Ok(());
        };
        let rollback = StoredRollback {
            cluster: own.cluster,
            instance: self.identity.instance,
            records: records.clone(),
        };
        let data_path = self.config.data_path.clone();
        run_blocking(move || Ok(rollback_file::save(&data_path, &rollback)?)).await?;
        *stored = records;
        Ok(())
    }

    /// Performs a handshake with every known address, including this member's own, to find out whether this process is
    /// fenced. Silent peers are given up on, because every later connection begins with the same check.
    async fn check_fencing(&mut self) -> Option<FenceReason> {
        self.identity.membership.as_ref()?;
        let mut addresses = peer_addresses(&self.hello, &self.verifier);
        addresses.insert(self.config.peer_broadcast_address.clone());
        let known_addresses = self.verifier.known_addresses();
        let mut handshakes = Vec::new();
        for address in addresses {
            let verifier = &self.verifier;
            // A peer that does not cover this record says so, before any leader can send this member a snapshot.
            let record = known_addresses
                .get(&address)
                .and_then(|id| verifier.peer_record(*id));
            handshakes.push(async move {
                // The handshake itself fences this process if the response calls for it.
                if let Err(error) = verifier.identify(&address, record).await {
                    tracing::debug!(address, %error, "could not ask a peer whether this member is fenced");
                }
            });
        }
        // Consumers get no registry meanwhile. The recovery from a rollback has no use for a slower peer either.
        let responses = tokio::time::timeout(CONNECT_AND_RPC_TIMEOUT, join_all(handshakes));
        self.has_silent_peers = responses.await.is_err();
        self.local_identity.fence_reason().borrow().clone()
    }
}

/// Recovers from a rollback after which this member has not continued. `witness` remembers what the member lacks, and
/// `stored` has the records that are on disk already.
async fn recover_from_rollback(
    opened: OpenedMember,
    witness: &str,
    mut stored: WitnessRecords,
) -> Result<()> {
    let (config, hello) = (&opened.config, &opened.hello);
    let started_at = Instant::now();
    let mut last_logged: Option<Instant> = None;
    loop {
        let rollback = describe_rollback(&hello.name, witness);
        // Each round may find another witness.
        let problem = if let Err(error) = opened.store_rollback(&mut stored).await {
            // Both ways out write to this disk too. If one failed, the member would start over without its records.
            format!(
                "{rollback}. Do not restart this member until it has stored what it was told, which fails for now: {error}"
            )
        } else {
            // Prefer to rejoin as a new member, which has no forgotten votes. That is safe only if the cluster does not
            // need this member's data or vote, which the leader must confirm in a new round.
            let addresses = peer_addresses(hello, &opened.verifier);
            let reason = match request_confirmation(&opened.peers, hello, addresses).await {
                Ok(leader) => {
                    // Only the decision is stored here. The files are moved when the data path is opened again, which
                    // also completes the move after a crash.
                    set_aside_at_next_start(config, witness, &leader).await?;
                    let store = opened.close().await;
                    return run_blocking(move || Ok(store.close()?)).await;
                }
                Err(reason) => reason,
            };
            // Without a leader, the others may need this member's vote, for example because they were restored too.
            // Relearning needs all other voters, because any one of them may be the only one that knows a vote or an
            // entry that this member has lost. If a leader responded and refused, keep waiting.
            if matches!(reason, Unconfirmed::NoLeader)
                && started_at.elapsed() > RELEARN_DELAY
                && let Some(evidence) = collect_evidence(&opened).await
            {
                return relearn_from(opened, evidence, witness).await;
            }
            // Neither way is safe yet. Wait for more members, or for the operator.
            format!("{rollback}, but {reason}. {WAITING_ADVICE}")
        };
        config.startup.set_waiting(&problem);
        if last_logged.is_none_or(|at| at.elapsed() > WAITING_LOG_INTERVAL) {
            last_logged = Some(Instant::now());
            tracing::warn!(
                data_path = %config.data_path.display(),
                remembered_by = witness,
                problem,
                "waiting for a quorum without this member, or for all other members"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Repairs the boot history with the evidence of all other voters.
pub(in crate::node) async fn relearn_from(
    opened: OpenedMember,
    mut evidence: BTreeMap<MemberId, PeerEvidence>,
    witness: &str,
) -> Result<()> {
    let display_path = opened.config.data_path.display().to_string();
    let local_identity = &opened.local_identity;
    let own = local_identity
        .cluster_node_id()
        .map_or(0, |node_id| node_id.id);
    // The log of a history from which this member has forked must not be mixed with its own.
    evidence.retain(|_, other| {
        !other.record.is_some_and(|record| {
            !local_identity.covers_peer_record(&record)
                && local_identity.rollback.has_forked(&record)
        })
    });
    // Stop serving peers first, because the handshakes use the boot history that is about to be replaced.
    let store = opened.close().await;
    run_blocking(move || {
        let records: Vec<_> = evidence.values().filter_map(|other| other.record).collect();
        let mut logs = vec![log_info(&store.log())?];
        logs.extend(evidence.into_values().map(|other| other.log));
        // From here on, this member votes only in terms after all of theirs, and only for a log that is at least as up
        // to date as the newest of them. That covers whatever it has forgotten.
        relearn(&store, own, &records, &logs)?;
        // A witness may have been restored too since it told this member, so that no voter has its record any more.
        rollback_file::remove(store.data_path())?;
        Ok(store.close()?)
    })
    .await?;
    tracing::warn!(
        data_path = display_path,
        remembered_by = witness,
        "the data path was restored from an older copy, and the cluster has no leader: this member keeps its \
         data, and the members will elect a leader among those with the newest data"
    );
    Ok(())
}

/// What another member knows that helps to recover from a rollback.
pub(crate) struct PeerEvidence {
    /// Its record of this member, if they have met.
    pub(crate) record: Option<PeerRecord>,
    /// The end of its log.
    pub(crate) log: LogInfo,
}

/// Queries the members at all known addresses. Returns the evidence of the other voters, by id; `None` if one of them
/// or a witness is missing, or none has loaded.
async fn collect_evidence(opened: &OpenedMember) -> Option<BTreeMap<MemberId, PeerEvidence>> {
    let addresses = peer_addresses(&opened.hello, &opened.verifier);
    let mut evidence = collect_evidence_at(opened, &addresses).await;
    // This member's own list of voters is as old as its copy, so use the list of the peer with the newest log.
    let voters = |evidence: &BTreeMap<MemberId, PeerEvidence>| {
        let logs = evidence.values().map(|other| &other.log);
        let loaded = logs.filter(|log| !log.voters.is_empty());
        let newest = loaded.max_by_key(|log| log.last_log_id);
        newest.map(|newest| newest.voters.clone())
    };
    // Some voters may be known only to the other members.
    let more: BTreeSet<String> = voters(&evidence)?
        .into_iter()
        .map(|(_, address)| address)
        .filter(|candidate| !addresses.contains(candidate))
        .collect();
    evidence.extend(collect_evidence_at(opened, &more).await);
    // A caller that this member cannot reach may know that these voters have been replaced.
    let witnesses = opened.local_identity.rollback.recent_witnesses();
    if !witnesses.iter().all(|it| evidence.contains_key(&it.id)) {
        return None;
    }
    // So may a peer that has fenced this member, however long it has been down since.
    let fenced_by = opened.local_identity.rollback.fencing_records();
    if !fenced_by.keys().all(|id| evidence.contains_key(id)) {
        return None;
    }
    let own = opened.local_identity.cluster_node_id()?.id;
    let mut voters: BTreeSet<MemberId> = voters(&evidence)?.into_iter().map(|(id, _)| id).collect();
    // A member that was removed must not come back.
    let is_voter = voters.remove(&own);
    evidence.retain(|id, _| voters.contains(id));
    (is_voter && evidence.len() == voters.len()).then_some(evidence)
}

async fn collect_evidence_at(
    opened: &OpenedMember,
    addresses: &BTreeSet<String>,
) -> BTreeMap<MemberId, PeerEvidence> {
    let own = opened.local_identity.cluster_node_id();
    let requests = addresses.iter().map(|address| async move {
        let peer = opened.verifier.identify(address, None).await.ok()?;
        let node_id = peer.identity.cluster_node_id?;
        let is_other_member =
            own.is_some_and(|own| own.cluster == node_id.cluster && own.id != node_id.id);
        if !is_other_member {
            return None;
        }
        let log = opened
            .peers
            .call_address(address, LogInfoRequest, CONNECT_AND_RPC_TIMEOUT)
            .await
            .ok()?;
        let record = peer.record;
        Some((node_id.id, PeerEvidence { record, log }))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests;
