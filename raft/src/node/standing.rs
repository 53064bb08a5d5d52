//! Fences a process whose data path is a copy: either a duplicate of a running member's data path, or a rolled-back
//! version of its own.
//!
//! A rolled-back member normally sets its data aside and rejoins as a new member. But if all members are restored at
//! once, each lacks something that the newer copies have recorded, and none can lead without the others. So if no
//! leader is known and all other voters respond, a member collects their records of it, and relearns its history from
//! them.
//!
//! Restored members that are a majority may also continue without the other members. The history has then forked, and
//! one side rejoins as new members: see [`forks`].

pub(super) mod forks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::store::{Store, set_aside};
use tokio::task::JoinSet;

use crate::cluster::identity::{OwnMembership, relearn};
use crate::cluster::view::View;
use crate::config::{Forming, MemberConfig};
use crate::consensus::log_store::log_report;
use crate::error::{Ending, Error, Failure, Result};
use crate::node::opening::Opened;
use crate::node::runtime::blocking;
use crate::peer::client::{FIRST_ANSWER, PeerClient};
use crate::peer::identity::handshake::{Me, SpeakerBan};
use crate::peer::identity::lineage::Known;
use crate::peer::message::{Hello, LogInfo, LogInfoRequest, PromoteRequest};
use crate::peer::speakers::Speakers;

/// Interval between attempts to find a cluster with a leader.
const RETRY: Duration = Duration::from_millis(200);

/// Interval between log lines while there is no leader.
const REMIND: Duration = Duration::from_secs(5);

/// The other members may be about to elect a leader. They need this member's vote only if they cannot.
const PATIENCE: Duration = Duration::from_secs(2);

/// Interval at which this member's address is reported to peers that do not know it.
const REPORTS: Duration = Duration::from_secs(1);

/// Timeout for such a report. The peer dials the new and the old address before it responds.
const REPORT: Duration = Duration::from_secs(4);

/// If this member stops before it has stored the watermarks of its peers, it may fail to detect the rollback of a peer
/// whose copy lacks nothing else.
const STORE: Duration = Duration::from_secs(2);

/// Opens the data path, and bootstraps or joins a cluster. If the peers' records show that the data path was rolled
/// back, the member relearns its history from them, or sets the data aside and starts over.
pub(super) async fn join(mut config: MemberConfig) -> Result<(Opened, OwnMembership)> {
    // Taken out, so that the port is closed with the server.
    let listener = config.peer_listener.take();
    let config = Arc::new(config);
    loop {
        let mut opened = Opened::open(config.clone(), listener.as_ref()).await?;
        match opened.verdict().await {
            None => {
                let own = opened.join().await?;
                return Ok((opened, own));
            }
            Some(verdict @ SpeakerBan::Copy { .. }) => {
                return Err(Error::Membership(explain(&verdict)));
            }
            Some(SpeakerBan::Forgotten { by }) => catch_up(opened, &by).await?,
            Some(SpeakerBan::Forked { from }) => forks::rejoin(opened, &from).await?,
        }
    }
}

impl Opened {
    /// Stops serving peers, and returns the store.
    async fn close(mut self) -> Store {
        self.stop.cancel();
        self.tasks.shutdown().await;
        self.store
    }

    /// Sets the data aside, so that the member rejoins as a new one. Returns the directory that has the data.
    async fn set_aside(self) -> Result<PathBuf> {
        let data_path = self.config.data_path.clone();
        let store = self.close().await;
        blocking(move || {
            store.close()?;
            Ok(set_aside(&data_path)?)
        })
        .await
    }

    /// Performs a handshake with every known address, including this member's own, to find out whether this process is
    /// fenced. Slow peers are not waited for, because every later connection begins with the same check.
    async fn verdict(&self) -> Option<SpeakerBan> {
        self.identity.membership.as_ref()?;
        let mut addresses = vec![self.config.peer_broadcast_address.clone()];
        let met = self.speakers.addresses();
        addresses.extend(met.keys().cloned());
        let listed = self.hello.initial.iter();
        addresses.extend(listed.map(|(_, address)| address.clone()));
        addresses.sort();
        addresses.dedup();
        let mut greetings = tokio::task::JoinSet::new();
        for address in addresses {
            let speakers = self.speakers.clone();
            // A peer that does not cover this record reports whether a majority has continued after its rollback.
            let known = met.get(&address).and_then(|id| speakers.known(*id));
            greetings.spawn(async move {
                // The handshake itself fences this process if the response calls for it.
                if let Err(error) = speakers.greet(&address, known).await {
                    tracing::debug!(address, %error, "could not ask a peer whether this member is fenced");
                }
            });
        }
        greetings.join_all().await;
        forks::yield_to_leader(&self.hello, &self.peers).await;
        self.me.verdict().borrow().clone()
    }
}

/// Recovers from a rollback. If there is a leader that can readmit this member, sets the data aside. If instead all
/// other voters respond but have no leader, as when all data paths were restored, relearns the history from them.
async fn catch_up(opened: Opened, by: &str) -> Result<()> {
    let shown = opened.config.data_path.display().to_string();
    if opened.config.forming == Forming::Alone {
        return Err(Error::Membership(format!(
            "{shown} was restored from an older copy: member {by} remembers votes or log entries that this data \
             path does not have. Start this member with an empty --data-path and the --initial-cluster of the \
             other members: it then rejoins as a new member"
        )));
    }
    let begun = Instant::now();
    let mut reminded: Option<Instant> = None;
    let found = loop {
        if has_leader(&opened.hello, &opened.peers).await {
            break None;
        }
        if begun.elapsed() > PATIENCE
            && let Some(found) = ask_all_voters(&opened).await
        {
            break Some(found);
        }
        if reminded.is_none_or(|at| at.elapsed() > REMIND) {
            reminded = Some(Instant::now());
            tracing::warn!(
                data_path = shown,
                remembered_by = by,
                "the data path was restored from an older copy: waiting for a leader, to rejoin as a new \
                 member, or for all other members. If the other members are lost, run raftlookupd recover \
                 --data-path {shown}"
            );
            opened.config.startup.waits(&format!(
                "the data path was restored from an older copy, so this member has to rejoin as a new one, but \
                 there is no leader. If the other members are lost, run raftlookupd recover --data-path {shown}"
            ));
        }
        tokio::time::sleep(RETRY).await;
    };
    let own = opened.me.place().map_or(0, |place| place.id);
    let Some(mut found) = found else {
        let kept = opened.set_aside().await?;
        tracing::warn!(
            data_path = shown,
            remembered_by = by,
            kept = %kept.display(),
            "the data path was restored from an older copy: it was set aside, and this member rejoins \
             as a new one"
        );
        return Ok(());
    };
    // Ignore members of a history from which this member has forked. They rejoin once this member has a leader.
    found.retain(|_, other| {
        !other
            .known
            .is_some_and(|known| opened.me.has_forked(&known))
    });
    let store = opened.close().await;
    blocking(move || {
        let known: Vec<_> = found.values().filter_map(|other| other.known).collect();
        let mut logs = vec![log_report(&store.log())?];
        logs.extend(found.into_values().map(|other| other.log));
        relearn(&store, own, &known, &logs)?;
        Ok(store.close()?)
    })
    .await?;
    tracing::warn!(
        data_path = shown,
        remembered_by = by,
        "the data path was restored from an older copy, and no other member leads: continuing from the newest \
         data that there is"
    );
    Ok(())
}

/// Whether a member in `--initial-cluster` knows a leader.
async fn has_leader(me: &Hello, peers: &PeerClient) -> bool {
    for (name, address) in &me.initial {
        if *name == me.name {
            continue;
        }
        let answer = peers.ask(address, me.clone(), FIRST_ANSWER).await.ok();
        if answer.and_then(|answer| answer.formed?.leader).is_some() {
            return true;
        }
    }
    false
}

/// Stops the member when this process is fenced.
pub(crate) async fn watch_standing(me: Arc<Me>, failure: Failure) {
    let mut receiver = me.verdict();
    let verdict = receiver.wait_for(Option::is_some).await;
    if let Some(verdict) = verdict.ok().and_then(|verdict| verdict.clone()) {
        let reason = explain(&verdict);
        failure.send_replace(Some(match verdict {
            SpeakerBan::Forgotten { .. } | SpeakerBan::Forked { .. } => Ending::Outdated(reason),
            SpeakerBan::Copy { .. } => Ending::Member(reason),
        }));
    }
}

/// Reports this member's address to peers that cannot verify this process. After a move, even the leader has to do
/// that, because a peer that does not know the new address rejects the connection that would replicate it.
pub(crate) async fn report_moves(view: View, peers: PeerClient, own: PromoteRequest) {
    loop {
        tokio::time::sleep(REPORTS).await;
        let contacts = peers.contacts();
        let mut reports = JoinSet::new();
        for (id, node) in view.nodes() {
            if contacts.get(id).is_some_and(|contact| contact.unknown_here) {
                let (peers, own) = (peers.clone(), own.clone());
                // The response does not matter: the peer accepts this process once it has verified the address.
                reports.spawn(async move { drop(peers.ask_at(id, &node, own, REPORT).await) });
            }
        }
        reports.join_all().await;
    }
}

/// Stores the watermarks of the peers periodically, for as long as the member runs.
pub(crate) async fn keep_speakers(speakers: Arc<Speakers>) {
    loop {
        tokio::time::sleep(STORE).await;
        let speakers = speakers.clone();
        let stored = blocking(move || Ok(speakers.store()?)).await;
        if let Err(error) = stored {
            tracing::warn!(%error, "could not store the known peers");
        }
    }
}

fn explain(verdict: &SpeakerBan) -> String {
    match verdict {
        SpeakerBan::Forgotten { by } => format!(
            "the data path was restored from an older copy: member {by} remembers votes or log entries that \
             this data path does not have. This member catches up when it starts again"
        ),
        SpeakerBan::Forked { from } => format!(
            "the history of this member has forked from that of member {from}, because data paths were restored \
             from older copies, and the cluster continues with the other history. This member rejoins as a new \
             one when it starts again"
        ),
        SpeakerBan::Copy { by, address } => format!(
            "{by} reports another process of this member at {address}: one of the two runs on a copy of the \
             other's data path. Stop the process that should not run; a new member needs an empty --data-path \
             and a name of its own"
        ),
    }
}

/// What another member knows that helps to recover from a rollback.
pub(crate) struct Testimony {
    /// Its record of this member, if they have met.
    pub(crate) known: Option<Known>,
    /// The end of its log.
    pub(crate) log: LogInfo,
}

/// Queries the members at all known addresses. Returns the evidence of the other voters, by id; `None` if one of them
/// is missing, or none has loaded.
async fn ask_all_voters(opened: &Opened) -> Option<BTreeMap<MemberId, Testimony>> {
    let listed = opened.hello.initial.iter();
    let mut addresses: BTreeSet<String> = listed.map(|(_, address)| address.clone()).collect();
    addresses.extend(opened.speakers.addresses().into_keys());
    let mut found = ask_at(opened, &addresses).await;
    let voters = |found: &BTreeMap<MemberId, Testimony>| {
        let loaded = found.values().filter(|one| !one.log.voters.is_empty());
        let newest = loaded.max_by_key(|one| one.log.last);
        newest.map(|newest| newest.log.voters.clone())
    };
    // Some voters may be known only to the other members.
    let more: BTreeSet<String> = voters(&found)?
        .into_iter()
        .map(|(_, address)| address)
        .filter(|it| !addresses.contains(it))
        .collect();
    found.extend(ask_at(opened, &more).await);
    let own = opened.me.place()?.id;
    let mut voters: BTreeSet<MemberId> = voters(&found)?.into_iter().map(|(id, _)| id).collect();
    // A member that was removed must not come back.
    let belongs = voters.remove(&own);
    found.retain(|id, _| voters.contains(id));
    (belongs && found.len() == voters.len()).then_some(found)
}

async fn ask_at(opened: &Opened, addresses: &BTreeSet<String>) -> BTreeMap<MemberId, Testimony> {
    let mut asked = JoinSet::new();
    for address in addresses.clone() {
        let (peers, speakers) = (opened.peers.clone(), opened.speakers.clone());
        let own = opened.me.place();
        asked.spawn(async move {
            let greeted = speakers.greet(&address, None).await.ok()?;
            let place = greeted.party.place?;
            let other = own.is_some_and(|own| own.cluster == place.cluster && own.id != place.id);
            if !other {
                return None;
            }
            let log = peers
                .ask(&address, LogInfoRequest, FIRST_ANSWER)
                .await
                .ok()?;
            let known = greeted.known;
            Some((place.id, Testimony { known, log }))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}
