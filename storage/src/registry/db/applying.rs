//! Applies a proposal in steps of bounded work, so that readers never wait long for the registry, and decides what the
//! history remembers of each event.
//!
//! `#ephemeral` names are remembered only if somebody deletes them: consumers create and remove them
//! all the time.

use crate::error::{Error, Result};
use crate::registry::db::row_log::RowLog;
use crate::registry::db::{
    Broad, Change, Discarded, Note, Origin, Outcome, RegistrationDb, Source,
};
use crate::registry::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use crate::registry::history::{Action, Cause, HistoryEntry};
use crate::registry::values::{MemberId, ProducerId, Requester, UnixMillis, is_ephemeral};

/// A step ends after this many rows or events: a few hundred microseconds.
const STEP_ROWS: usize = 512;
const STEP_EVENTS: usize = 128;

/// The result of applying a [`Proposal`].
#[derive(Debug, Default)]
pub struct Applied {
    /// One result per batch, in order.
    pub results: Vec<BatchResult>,
    /// The changes to write, in order. The last change of a key wins.
    pub changes: Vec<Change>,
}

/// The result of one step.
#[derive(Debug)]
pub struct Step {
    /// The changes to write.
    pub changes: Vec<Change>,
    /// Changes that may affect many topics.
    pub broad: Broad,
    /// Notes for the member that collects them.
    pub notes: Vec<Note>,
    /// Memory to be freed outside of locks.
    pub discarded: Discarded,
    /// Whether this was the last step.
    pub done: bool,
}

/// A proposal that is being applied.
#[derive(Debug)]
pub struct Applying<'a> {
    proposal: &'a Proposal,
    noted: Option<MemberId>,
    log: RowLog,
    results: Vec<BatchResult>,
    /// The number of events already applied of the current batch, or of the leader's own events.
    position: usize,
    refused: Vec<(u32, Refusal)>,
    /// The HTTP client that requested the next event.
    client: Option<&'a Requester>,
}

impl RegistrationDb {
    /// Applies a whole proposal, except batches that were already applied.
    ///
    /// # Errors
    /// [`Encoding`](crate::Error::Encoding) if a row cannot be represented,
    /// [`Invariant`](crate::Error::Invariant) if the registry is inconsistent. It is then unusable,
    /// and the member must stop.
    pub fn apply(&mut self, proposal: &Proposal) -> Result<Applied> {
        let mut applying = Applying::new(proposal, None);
        let mut changes = Vec::new();
        loop {
            let mut step = applying.step(self)?;
            changes.append(&mut step.changes);
            if step.done {
                let results = applying.results();
                return Ok(Applied { results, changes });
            }
        }
    }
}

impl<'a> Applying<'a> {
    /// Prepares to apply a proposal, collecting notes for the member `noted`.
    pub fn new(proposal: &'a Proposal, noted: Option<MemberId>) -> Self {
        Applying {
            proposal,
            noted,
            log: RowLog::default(),
            results: Vec::new(),
            position: 0,
            refused: Vec::new(),
            client: None,
        }
    }

    /// Applies some of the events. Nothing else may change the registry between two steps.
    ///
    /// # Errors
    /// As [`RegistrationDb::apply`].
    pub fn step(&mut self, db: &mut RegistrationDb) -> Result<Step> {
        self.log.state_hash = db.state_hash;
        let mut events = 0;
        let done = loop {
            if self.log.work() >= STEP_ROWS || events >= STEP_EVENTS {
                break false;
            }
            events += 1;
            if !self.advance(db)? {
                break true;
            }
        };
        db.state_hash = self.log.state_hash;
        count(&mut db.claim_count, &mut self.log.claims, "claims")?;
        count(&mut db.channel_count, &mut self.log.channels, "channels")?;
        if cfg!(debug_assertions) && done {
            db.check_sometimes()?;
        }
        let (changes, notes, discarded) = self.log.take();
        Ok(Step {
            changes,
            broad: std::mem::take(&mut self.log.broad),
            notes,
            discarded,
            done,
        })
    }

    /// One result per batch; complete after the last step.
    pub fn results(self) -> Vec<BatchResult> {
        debug_assert!(
            self.results.len() == self.proposal.batches.len(),
            "results are requested before the last step"
        );
        self.results
    }

    /// Applies the next event, or finishes a batch. Returns `false` if there is nothing left.
    fn advance(&mut self, db: &mut RegistrationDb) -> Result<bool> {
        let proposal = self.proposal;
        if let Some(batch) = proposal.batches.get(self.results.len()) {
            if self.position == 0
                && self.refused.is_empty()
                && let Some(known) = db.known_result(batch)
            {
                self.results.push(known);
                return Ok(true);
            }
            match batch.events.get(self.position) {
                Some(event) => self.apply_of(batch, event, db)?,
                None => self.finish(batch, db)?,
            }
            return Ok(true);
        }
        let Some(event) = proposal.own.get(self.position) else {
            return Ok(false);
        };
        self.position += 1;
        let source = Source {
            origin: None,
            client: None,
            noted: self.noted,
        };
        self.log.begin_event();
        // A refusal needs no answer: the leader re-reads the registry.
        let _ = db.apply_recorded(source, event, &mut self.log)?;
        Ok(true)
    }

    fn apply_of(
        &mut self,
        batch: &MemberBatch,
        event: &'a Event,
        db: &mut RegistrationDb,
    ) -> Result<()> {
        if self.position == 0 {
            db.begin_batch(batch, &mut self.log)?;
        }
        let source = Source {
            origin: Some(Origin {
                member: batch.member,
                incarnation: batch.incarnation,
                at: batch.at,
            }),
            client: self.client.take(),
            noted: self.noted,
        };
        self.log.begin_event();
        if let Event::RequestedBy { client } = event {
            self.client = Some(client);
        }
        if let Err(refusal) = db.apply_recorded(source, event, &mut self.log)? {
            let position = u32::try_from(self.position).unwrap_or(u32::MAX);
            debug_assert!(
                self.refused.last().is_none_or(|(last, _)| *last < position),
                "refusals are out of order"
            );
            self.refused.push((position, refusal));
        }
        self.position += 1;
        Ok(())
    }

    fn finish(&mut self, batch: &MemberBatch, db: &mut RegistrationDb) -> Result<()> {
        if self.position == 0 {
            db.begin_batch(batch, &mut self.log)?;
        }
        debug_assert!(
            self.position == batch.events.len(),
            "a batch ends before its events are applied"
        );
        self.position = 0;
        let refused = std::mem::take(&mut self.refused);
        db.end_batch(batch, &refused, &mut self.log)?;
        if self.noted == Some(batch.member) {
            self.log.note(Note::Batch {
                incarnation: batch.incarnation,
                sequence: batch.sequence,
                refused: refused.clone(),
            });
        }
        self.results.push(BatchResult::Applied { refused });
        Ok(())
    }
}

/// Applies a change in a total.
fn count(total: &mut usize, change: &mut isize, what: &str) -> Result<()> {
    let changed = total.checked_add_signed(std::mem::take(change));
    *total = changed.ok_or_else(|| {
        Error::invariant(format!(
            "more {what} were removed than the {total} there were"
        ))
    })?;
    Ok(())
}

/// What shows, after an event, what it has changed.
struct Before {
    state_hash: u128,
    topics: usize,
    channels: isize,
    attachments: usize,
    vacant: usize,
    /// The address of an nsqd that may be gone after the event.
    address: Option<String>,
}

impl RegistrationDb {
    /// Applies one event, and records its effect in the history. A refused event changes nothing.
    fn apply_recorded(
        &mut self,
        source: Source,
        event: &Event,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        let before = Before {
            state_hash: log.state_hash,
            topics: self.topics.len(),
            channels: log.channels,
            attachments: self.attachments.len(),
            vacant: self.vacant.len(),
            address: match event {
                Event::Detach { producer, .. } => self.address_of(source, producer),
                _ => None,
            },
        };
        let outcome = self.apply_event(source, event, log)?;
        let is_recorded = matches!(event, Event::Administered { .. });
        let has_effect = is_recorded || log.state_hash != before.state_hash;
        if outcome.is_err() || !self.keeps_history() || !has_effect {
            return Ok(outcome);
        }
        if let Some(action) = self.action_of(event, &before, log)
            && !self
                .history
                .omits(action.kind(), self.time_of(source, event))
        {
            let entry = self.entry_of(source, event, action, before.address);
            self.history.record(entry, log)?;
        }
        Ok(outcome)
    }

    /// Records what the start of a batch says about its member.
    pub(super) fn record_member(
        &mut self,
        action: Action,
        member: MemberId,
        at: UnixMillis,
        log: &mut RowLog,
    ) -> Result<()> {
        if !self.keeps_history() {
            return Ok(());
        }
        let mut entry = HistoryEntry::new(at, action, Cause::Member);
        entry.member = Some(member);
        self.history.record(entry, log)
    }

    /// What an event that changed something has done; `None` if it is not worth an entry.
    fn action_of(&self, event: &Event, before: &Before, log: &RowLog) -> Option<Action> {
        let (topic, channel) = name_of(event);
        let lasts = |name: Option<&str>| name.is_none_or(|name| !is_ephemeral(name));
        let (topics, channels) = (self.topics.len(), log.channels);
        let is_new = topics > before.topics || channels > before.channels && lasts(channel);
        let is_gone = topics < before.topics || channels < before.channels;
        let is_connected =
            self.attachments.len() > before.attachments || self.vacant.len() < before.vacant;
        Some(match event {
            Event::CreateTopic { .. } | Event::CreateChannel { .. } | Event::Claim { .. } => {
                (is_new && lasts(topic)).then_some(Action::Created)?
            }
            Event::Declare { declared: true, .. } if is_new && lasts(topic) => Action::Created,
            // Not if another member has just deleted it.
            Event::DeleteTopic { .. } | Event::DeleteChannel { .. } => {
                is_gone.then_some(Action::Deleted)?
            }
            Event::Release { .. } => {
                (lasts(topic) && lasts(channel)).then_some(Action::Unregistered)?
            }
            Event::Attach { .. } => is_connected.then_some(Action::Connected)?,
            // The end of the session was recorded when it happened.
            Event::Detach { .. } if self.vacant.len() < before.vacant => return None,
            Event::Detach { .. } | Event::Vacate { .. } | Event::Expire { .. } => {
                Action::Disconnected
            }
            Event::SetActive { active: true, .. } => Action::Active,
            Event::SetActive { active: false, .. } => Action::Inactive,
            Event::Tombstone { .. } => Action::Tombstoned,
            Event::Pin { pinned: true, .. } => Action::Pinned,
            Event::Pin { pinned: false, .. } => Action::Unpinned,
            // One file can have thousands of names, which would displace all deletions.
            Event::Declare { .. } => return None,
            Event::Away { .. } => Action::Away,
            Event::RemoveMember { .. } => Action::Removed,
            Event::Administered { .. } => Action::Administered,
            Event::ExpireName { .. }
            | Event::Sweep
            | Event::RequestedBy { .. }
            | Event::Time { .. }
            | Event::Idle { .. } => return None,
        })
    }

    fn entry_of(
        &self,
        source: Source,
        event: &Event,
        action: Action,
        address: Option<String>,
    ) -> HistoryEntry {
        let (topic, channel) = name_of(event);
        let channel = channel.filter(|name| action != Action::Created || !is_ephemeral(name));
        let producer = match event {
            Event::Attach { producer, .. }
            | Event::Claim { producer, .. }
            | Event::Release { producer, .. }
            | Event::Detach { producer, .. }
            | Event::Vacate { producer, .. }
            | Event::SetActive { producer, .. }
            | Event::Expire { producer, .. } => Some(producer.clone()),
            Event::Tombstone { node, .. } => self.named(node),
            _ => None,
        };
        let cause = match (event, &producer, source.origin) {
            (_, _, None) => Cause::Leader,
            (Event::Tombstone { .. }, _, _) | (_, None, _) => Cause::Client(source.client.cloned()),
            (_, Some(producer), _) => {
                Cause::Nsqd(address.or_else(|| self.address_of(source, producer)))
            }
        };
        let member = match event {
            Event::Away { member, .. } | Event::RemoveMember { member } => Some(*member),
            _ => source.origin.map(|origin| origin.member),
        };
        HistoryEntry {
            topic: topic.map(Into::into),
            channel: channel.map(Into::into),
            producer,
            member,
            change: match event {
                Event::Administered { change } => Some(change.clone()),
                _ => None,
            },
            ..HistoryEntry::new(self.time_of(source, event), action, cause)
        }
    }

    /// When an event happened: when its batch was made. For the leader's own events, the time that
    /// it has recorded last.
    fn time_of(&self, source: Source, event: &Event) -> UnixMillis {
        match (event, source.origin) {
            (Event::Away { at, .. }, _) => *at,
            (_, Some(origin)) => origin.at,
            (_, None) => self.clock.map_or(0, |clock| clock.at),
        }
    }

    /// The producer's address on its connection to the member that proposed an event.
    fn address_of(&self, source: Source, producer: &ProducerId) -> Option<String> {
        let number = self.attachment_of(source.origin?.member, producer)?;
        let attachment = self.attachments.get(&number)?;
        Some(attachment.row.remote_address.clone())
    }

    /// The producer that a tombstone names by its HTTP port.
    fn named(&self, node: &str) -> Option<ProducerId> {
        let (address, port) = node.rsplit_once(':')?;
        self.find_producer(address, port.parse().ok()?).cloned()
    }
}

/// The topic and channel that an event is about.
fn name_of(event: &Event) -> (Option<&str>, Option<&str>) {
    match event {
        Event::CreateTopic { topic }
        | Event::DeleteTopic { topic }
        | Event::Tombstone { topic, .. } => (Some(topic), None),
        Event::CreateChannel { topic, channel } | Event::DeleteChannel { topic, channel } => {
            (Some(topic), Some(channel))
        }
        Event::Claim { topic, channel, .. }
        | Event::Release { topic, channel, .. }
        | Event::Pin { topic, channel, .. }
        | Event::Declare { topic, channel, .. } => (Some(topic), channel.as_deref()),
        _ => (None, None),
    }
}
