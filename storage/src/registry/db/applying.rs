//! Applies a proposal in steps of bounded work, so that readers never wait long for the registry, and selects the rule for
//! each event.

use crate::error::{Error, Result};
use crate::registry::db::row_log::RowLog;
use crate::registry::db::topics::find_or_create;
use crate::registry::db::{
    Broad, Change, Discarded, Note, Origin, Outcome, RegistrationDb, Source,
};
use crate::registry::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use crate::registry::rows::{AttachmentRow, Pin};
use crate::registry::values::{MemberId, ProducerId, Requester};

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
    /// Notifications for the observing member.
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
    /// Prepares to apply a proposal, collecting notifications for the member `observer`.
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
        db.revise(&changes, &self.log.broad);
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
        // A refusal needs no response: the leader re-reads the registry.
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

/// Adds `delta` to a total, and resets `delta`.
fn count(total: &mut usize, change: &mut isize, what: &str) -> Result<()> {
    let changed = total.checked_add_signed(std::mem::take(change));
    *total = changed.ok_or_else(|| {
        Error::invariant(format!(
            "more {what} were removed than the {total} there were"
        ))
    })?;
    Ok(())
}

impl RegistrationDb {
    /// Applies one event, and records its effect in the history.
    fn apply_recorded(
        &mut self,
        source: Source,
        event: &Event,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        self.applied_events += 1;
        let before = self.before(source, event, log);
        let outcome = self.apply_event(source, event, log)?;
        if outcome.is_ok() {
            self.record_event(source, event, before, log)?;
        }
        Ok(outcome)
    }

    /// Applies one event. A refused event changes nothing.
    fn apply_event(&mut self, source: Source, event: &Event, log: &mut RowLog) -> Result<Outcome> {
        if source.origin.is_some() && event.is_leaders_own() {
            return Ok(Err(Refusal::NotAttached));
        }
        match event {
            Event::Attach { .. }
            | Event::Claim { .. }
            | Event::Release { .. }
            | Event::Detach { .. }
            | Event::Vacate { .. }
            | Event::SetActive { .. } => {
                return match source.origin {
                    Some(origin) => self.apply_session_event(source, origin, event, log),
                    None => Ok(Err(Refusal::NotAttached)),
                };
            }
            Event::CreateTopic { topic } => self.create_topic(topic, log)?,
            Event::DeleteTopic { topic } => self.delete_topic(source, topic, log)?,
            Event::CreateChannel { topic, channel } => self.create_channel(topic, channel, log)?,
            Event::DeleteChannel { topic, channel } => {
                return self.delete_channel(source, topic, channel, log);
            }
            Event::Tombstone { topic, node, at } => self.tombstone(topic, node, *at, log)?,
            Event::Away {
                member,
                last_heard,
                at,
            } => self.note_away(*member, *last_heard, *at, log)?,
            Event::Expire { producer, ended } => self.expire(source, producer, *ended, log)?,
            Event::ExpireName {
                producer,
                topic,
                channel,
                released,
            } => {
                let channel = channel.as_deref();
                self.expire_name(source, producer, topic, channel, *released, log)?;
            }
            Event::RemoveMember { member } => self.remove_member(*member, log)?,
            Event::Sweep => self.sweep(log)?,
            Event::Time {
                at,
                longest,
                retention,
            } => self.pass_time(*at, *longest, *retention, log)?,
            Event::Idle { names } => self.mark_idle(names, log)?,
            Event::Pin {
                topic,
                channel,
                pinned,
            } => {
                let pin = Pin {
                    topic: topic.clone(),
                    channel: channel.clone(),
                    set: None,
                };
                self.pin(pin, *pinned, log)?;
            }
            Event::Declare {
                set,
                topic,
                channel,
                declared,
            } => {
                match channel {
                    _ if !declared => {}
                    Some(channel) => self.create_channel(topic, channel, log)?,
                    None => self.create_topic(topic, log)?,
                }
                let pin = Pin {
                    topic: topic.clone(),
                    channel: channel.clone(),
                    set: Some(set.clone()),
                };
                self.pin(pin, *declared, log)?;
            }
            // These only affect the history. `RequestedBy` is recorded with the event that follows it.
            Event::RequestedBy { .. } | Event::Administered { .. } => {}
        }
        Ok(Ok(()))
    }

    fn create_topic(&mut self, topic: &str, log: &mut RowLog) -> Result<()> {
        self.note_use(topic, None, log)?;
        find_or_create(&mut self.topics, topic, log);
        Ok(())
    }

    fn create_channel(&mut self, topic: &str, channel: &str, log: &mut RowLog) -> Result<()> {
        self.note_use(topic, Some(channel), log)?;
        let (name, topic) = find_or_create(&mut self.topics, topic, log);
        topic.create_channel(&name, channel, log);
        Ok(())
    }

    /// Records whether a member receives PINGs from a producer.
    fn set_active(
        &mut self,
        member: MemberId,
        producer: &ProducerId,
        active: bool,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        let Some(number) = self.attachment_of(member, producer) else {
            return Ok(Err(Refusal::NotAttached));
        };
        self.change_attachment(number, log, |row| row.active = active)?;
        Ok(Ok(()))
    }

    /// Applies an event about the sessions of the member that proposed it.
    fn apply_session_event(
        &mut self,
        source: Source,
        origin: Origin,
        event: &Event,
        log: &mut RowLog,
    ) -> Result<Outcome> {
        match event {
            Event::Attach {
                producer,
                remote_address,
                info,
                at,
            } => {
                let row = |producer| AttachmentRow {
                    producer,
                    member: origin.member,
                    incarnation: origin.incarnation,
                    remote_address: remote_address.clone(),
                    info: info.clone(),
                    active: true,
                    at: *at,
                    leaving: false,
                };
                self.attach(producer, origin.member, row, log)?;
            }
            Event::Claim {
                producer,
                topic,
                channel,
            } => {
                let Some(number) = self.attachment_of(origin.member, producer) else {
                    return Ok(Err(Refusal::NotAttached));
                };
                let channel = channel.as_deref();
                let outcome = self.claim(number, topic, channel, log)?;
                if outcome.is_ok() {
                    self.note_use(topic, channel, log)?;
                }
                return Ok(outcome);
            }
            Event::Release {
                producer,
                topic,
                channel,
            } => self.release(source, origin, producer, topic, channel.as_deref(), log)?,
            Event::Detach { producer, at } => self.detach(origin.member, producer, *at, log)?,
            Event::Vacate { producer, at } => self.vacate(origin.member, producer, *at, log)?,
            Event::SetActive { producer, active } => {
                return self.set_active(origin.member, producer, *active, log);
            }
            other => {
                let what = format!("{other:?} is not an event of a session");
                return Err(Error::invariant(what));
            }
        }
        Ok(Ok(()))
    }
}
