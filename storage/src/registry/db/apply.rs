//! Applies a proposal in steps of bounded work, so that readers never wait long for the registry, and selects the rule
//! for each event.

use crate::error::{Error, Result};
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::topics::find_or_create;
use crate::registry::db::{
    BatchOrigin, Change, Claimant, EventContext, EventResult, Garbage, Invalidations, Notification,
    RegistrationDb,
};
use crate::registry::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use crate::registry::rows::{AttachmentRow, Pin};
use crate::registry::values::{MemberId, ProducerId, Requester};

/// A step ends after this many rows or events: a few hundred microseconds.
const MAX_STEP_ROWS: usize = 512;
const MAX_STEP_EVENTS: usize = 128;

/// The result of applying a [`Proposal`].
#[derive(Debug, Default)]
pub struct ApplyResult {
    /// One result per batch, in order.
    pub results: Vec<BatchResult>,
    /// The changes to write, in order. The last change of a key wins.
    pub changes: Vec<Change>,
}

/// The result of one step.
#[derive(Debug)]
pub struct StepResult {
    /// The changes to write.
    pub changes: Vec<Change>,
    /// Changes that may affect many topics.
    pub invalidations: Invalidations,
    /// Notifications for the observing member.
    pub notifications: Vec<Notification>,
    /// Memory to be freed outside of locks.
    pub garbage: Garbage,
    /// Whether this was the last step.
    pub is_last: bool,
}

/// A proposal that is being applied.
#[derive(Debug)]
pub struct ProposalApplier<'a> {
    proposal: &'a Proposal,
    observer: Option<MemberId>,
    change_set: ChangeSet,
    results: Vec<BatchResult>,
    /// The number of events already applied of the current batch, or of the leader's own events.
    position: usize,
    refused: Vec<(u32, Refusal)>,
    /// The HTTP client that requested the next event.
    client: Option<&'a Requester>,
    /// The producer and the attachments of the previous event, if that was a `Claim`.
    claimant: Option<(&'a ProducerId, Claimant)>,
}

impl RegistrationDb {
    /// Applies a whole proposal, except batches that were already applied.
    ///
    /// # Errors
    /// [`Encoding`](crate::Error::Encoding) if a row cannot be represented,
    /// [`Invariant`](crate::Error::Invariant) if the registry is inconsistent. It is then unusable,
    /// and the member must stop.
    pub fn apply(&mut self, proposal: &Proposal) -> Result<ApplyResult> {
        let mut applier = ProposalApplier::new(proposal, None);
        let mut changes = Vec::new();
        loop {
            let mut step = applier.step(self)?;
            changes.append(&mut step.changes);
            if step.is_last {
                let results = applier.results();
                return Ok(ApplyResult { results, changes });
            }
        }
    }
}

impl<'a> ProposalApplier<'a> {
    /// Prepares to apply a proposal, collecting notifications for the member `observer`.
    pub fn new(proposal: &'a Proposal, observer: Option<MemberId>) -> Self {
        ProposalApplier {
            proposal,
            observer,
            change_set: ChangeSet::default(),
            results: Vec::new(),
            position: 0,
            refused: Vec::new(),
            client: None,
            claimant: None,
        }
    }

    /// Applies some of the events. Nothing else may change the registry between two steps.
    ///
    /// # Errors
    /// As [`RegistrationDb::apply`].
    pub fn step(&mut self, db: &mut RegistrationDb) -> Result<StepResult> {
        self.change_set.state_hash = db.state_hash;
        let batches = self.proposal.batches.iter();
        let total: usize = batches.map(|batch| batch.events.len()).sum();
        self.change_set.reserve(total.min(MAX_STEP_EVENTS));
        let mut events = 0;
        let is_last = loop {
            if self.change_set.rows_changed() >= MAX_STEP_ROWS || events >= MAX_STEP_EVENTS {
                break false;
            }
            events += 1;
            if !self.advance(db)? {
                break true;
            }
        };
        db.update_totals(&mut self.change_set)?;
        if cfg!(debug_assertions) && is_last {
            db.check_sampled()?;
        }
        let (changes, notifications, garbage) = self.change_set.take();
        db.bump_revisions(&changes, &self.change_set.invalidations);
        Ok(StepResult {
            changes,
            invalidations: std::mem::take(&mut self.change_set.invalidations),
            notifications,
            garbage,
            is_last,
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
            // A member resends a batch until it learns the outcome, so the log may contain the batch twice. Applying
            // the copy could undo what other members have changed in between.
            if self.position == 0
                && self.refused.is_empty()
                && let Some(known) = db.duplicate_result(batch)
            {
                self.results.push(known);
                return Ok(true);
            }
            match batch.events.get(self.position) {
                Some(event) => self.apply_batch_event(batch, event, db)?,
                None => self.finish_batch(batch, db)?,
            }
            return Ok(true);
        }
        let Some(event) = proposal.leader_events.get(self.position) else {
            return Ok(false);
        };
        self.position += 1;
        let source = EventContext {
            origin: None,
            client: None,
            claimant: None,
            observer: self.observer,
        };
        self.change_set.begin_event();
        // A refusal needs no response: the leader re-reads the registry.
        let _ = db.apply_and_record(source, event, &mut self.change_set)?;
        Ok(true)
    }

    fn apply_batch_event(
        &mut self,
        batch: &MemberBatch,
        event: &'a Event,
        db: &mut RegistrationDb,
    ) -> Result<()> {
        if self.position == 0 {
            db.begin_batch(batch, &mut self.change_set)?;
        }
        let source = EventContext {
            origin: Some(BatchOrigin {
                member: batch.member,
                incarnation: batch.incarnation,
                at: batch.at,
            }),
            client: self.client.take(),
            claimant: self.find_claimant(batch.member, event, db),
            observer: self.observer,
        };
        self.change_set.begin_event();
        if let Event::RequestedBy { client } = event {
            self.client = Some(client);
        }
        if let Err(refusal) = db.apply_and_record(source, event, &mut self.change_set)? {
            let position = u32::try_from(self.position).unwrap_or(u32::MAX);
            debug_assert!(
                self.refused.last().is_none_or(|(last, _)| *last < position),
                "refusals are out of order"
            );
            // A batch carries the changes of unrelated clients, so a refusal does not affect its other events.
            self.refused.push((position, refusal));
        }
        self.position += 1;
        Ok(())
    }

    /// Finds the attachments of a `Claim`. An nsqd's claims come in runs, and no claim changes an attachment, so only the first
    /// of a run has to search.
    fn find_claimant(
        &mut self,
        member: MemberId,
        event: &'a Event,
        db: &RegistrationDb,
    ) -> Option<Claimant> {
        // A run ends with its batch, because the next batch may be another member's.
        let previous = self.claimant.take().filter(|_| self.position > 0);
        let Event::Claim { producer, .. } = event else {
            return None;
        };
        let claimant = match previous {
            Some((other, claimant)) if other == producer => claimant,
            _ => {
                let attachments = &db.producer_by_id(producer)?.attachments;
                let at_observer = self.observer.and_then(|it| attachments.get(&it));
                Claimant {
                    attachment: *attachments.get(&member)?,
                    is_at_observer: at_observer.is_some_and(|number| db.is_present(*number)),
                }
            }
        };
        self.claimant = Some((producer, claimant));
        Some(claimant)
    }

    fn finish_batch(&mut self, batch: &MemberBatch, db: &mut RegistrationDb) -> Result<()> {
        if self.position == 0 {
            // Even an empty batch starts an incarnation, or shows that its member is no longer away.
            db.begin_batch(batch, &mut self.change_set)?;
        }
        debug_assert!(
            self.position == batch.events.len(),
            "a batch ends before its events are applied"
        );
        self.position = 0;
        let refused = std::mem::take(&mut self.refused);
        db.end_batch(batch, &refused, &mut self.change_set)?;
        if self.observer == Some(batch.member) {
            self.change_set.notify(Notification::BatchApplied {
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
fn apply_delta(total: &mut usize, delta: &mut isize, what: &str) -> Result<()> {
    let changed = total.checked_add_signed(std::mem::take(delta));
    *total = changed.ok_or_else(|| {
        Error::invariant(format!(
            "more {what} were removed than the {total} there were"
        ))
    })?;
    Ok(())
}

impl RegistrationDb {
    /// Removes all nsqds, with their claims and ephemeral names, from the registry of a new cluster. The result depends on
    /// nothing but the registry. The history gets no entry, because the registry's clock still has the time of the old
    /// cluster.
    ///
    /// # Errors
    /// As [`RegistrationDb::apply`].
    pub fn remove_all_nsqds(&mut self) -> Result<()> {
        let mut change_set = ChangeSet::default();
        change_set.state_hash = self.state_hash;
        while !self.attachments.is_empty() {
            change_set.begin_event();
            let mut members = self.members.values();
            match members.find_map(|member| member.attachments.first()) {
                Some(&(_, number)) => self.end_attachment(number, &mut change_set)?,
                None => self.sweep(&mut change_set)?,
            }
            drop(change_set.take());
        }
        self.update_totals(&mut change_set)
    }

    /// Takes over the state hash and the counts from the changes that were made.
    fn update_totals(&mut self, change_set: &mut ChangeSet) -> Result<()> {
        self.state_hash = change_set.state_hash;
        apply_delta(&mut self.claim_count, &mut change_set.claim_delta, "claims")?;
        apply_delta(
            &mut self.channel_count,
            &mut change_set.channel_delta,
            "channels",
        )
    }

    /// Applies one event, and records its effect in the history.
    fn apply_and_record(
        &mut self,
        source: EventContext,
        event: &Event,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
        self.applied_events += 1;
        let before = self.capture_state(source, event, change_set);
        let result = self.apply_event(source, event, change_set)?;
        if result.is_ok() {
            self.record_event(source, event, before, change_set)?;
            self.report_use(source, event, change_set);
        }
        Ok(result)
    }

    /// Tells the observing member if an accepted event shows that a name is in use.
    fn report_use(&self, source: EventContext, event: &Event, change_set: &mut ChangeSet) {
        let Some((topic, channel)) = source.observer.and(event.used_name()) else {
            return;
        };
        let is_new_use = match source.claimant {
            Some(claimant) => !claimant.is_at_observer,
            None => source.client.is_some(),
        };
        if let Some(name) = self.shared_key(topic, channel) {
            change_set.notify(Notification::Used { name, is_new_use });
        }
    }

    /// Applies one event. A refused event changes nothing.
    fn apply_event(
        &mut self,
        source: EventContext,
        event: &Event,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
        if source.origin.is_some() && event.is_leader_only() {
            return Ok(Err(Refusal::NotAttached));
        }
        match event {
            Event::Attach { .. }
            | Event::Claim { .. }
            | Event::Release { .. }
            | Event::Detach { .. }
            | Event::Vacate { .. }
            | Event::SetActive { .. } => {
                // An attachment belongs to the member of the batch, and the leader's own events have no batch.
                return match source.origin {
                    Some(origin) => self.apply_session_event(source, origin, event, change_set),
                    None => Ok(Err(Refusal::NotAttached)),
                };
            }
            Event::CreateTopic { topic } => self.create_topic(topic, change_set)?,
            Event::DeleteTopic { topic } => self.delete_topic(source, topic, change_set)?,
            Event::CreateChannel { topic, channel } => {
                self.create_channel(topic, channel, change_set)?;
            }
            Event::DeleteChannel { topic, channel } => {
                return self.delete_channel(source, topic, channel, change_set);
            }
            Event::Tombstone { topic, node, at } => self.tombstone(topic, node, *at, change_set)?,
            Event::Away {
                member,
                last_heard,
                at,
            } => self.record_away(source, *member, *last_heard, *at, change_set)?,
            Event::Expire { producer, ended } => {
                self.expire(source, producer, *ended, change_set)?;
            }
            Event::ExpireName {
                producer,
                topic,
                channel,
                released,
            } => {
                let channel = channel.as_deref();
                self.expire_name(source, producer, topic, channel, *released, change_set)?;
            }
            Event::RemoveMember { member } => self.remove_member(*member, change_set)?,
            Event::Sweep => self.sweep(change_set)?,
            Event::ClockTick {
                at,
                max_elapsed_ms,
                retention_ms,
            } => self.advance_clock(*at, *max_elapsed_ms, *retention_ms, change_set)?,
            Event::UpdateIdle { names } => self.mark_idle(names, change_set)?,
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
                self.set_pinned(pin, *pinned, change_set)?;
            }
            Event::Declare {
                set,
                topic,
                channel,
                declared,
            } => {
                match channel {
                    // Withdrawing a declaration only unpins the name, which may still be in use.
                    _ if !declared => {}
                    Some(channel) => self.create_channel(topic, channel, change_set)?,
                    None => self.create_topic(topic, change_set)?,
                }
                let pin = Pin {
                    topic: topic.clone(),
                    channel: channel.clone(),
                    set: Some(set.clone()),
                };
                self.set_pinned(pin, *declared, change_set)?;
            }
            // These only affect the history. `RequestedBy` is recorded with the event that follows it.
            Event::RequestedBy { .. } | Event::AdminAction { .. } => {}
        }
        Ok(Ok(()))
    }

    fn create_topic(&mut self, topic: &str, change_set: &mut ChangeSet) -> Result<()> {
        self.record_use(topic, None, change_set)?;
        find_or_create(&mut self.topics, topic, change_set);
        Ok(())
    }

    fn create_channel(
        &mut self,
        topic: &str,
        channel: &str,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.record_use(topic, Some(channel), change_set)?;
        let (name, topic) = find_or_create(&mut self.topics, topic, change_set);
        topic.create_channel(&name, channel, change_set);
        Ok(())
    }

    /// Records whether a member receives PINGs from a producer.
    fn set_active(
        &mut self,
        member: MemberId,
        producer: &ProducerId,
        active: bool,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
        let Some(number) = self.attachment_of(member, producer) else {
            return Ok(Err(Refusal::NotAttached));
        };
        self.change_attachment(number, change_set, |row| row.active = active)?;
        Ok(Ok(()))
    }

    /// Applies an event about the sessions of the member that proposed it.
    fn apply_session_event(
        &mut self,
        source: EventContext,
        origin: BatchOrigin,
        event: &Event,
        change_set: &mut ChangeSet,
    ) -> Result<EventResult> {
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
                    is_leaving: false,
                };
                self.attach(producer, origin.member, row, change_set)?;
            }
            Event::Claim { topic, channel, .. } => {
                let Some(claimant) = source.claimant else {
                    // The attachment may have expired while the batch was in flight. The owner has to attach again.
                    return Ok(Err(Refusal::NotAttached));
                };
                let channel = channel.as_deref();
                let result = self.claim(claimant.attachment, topic, channel, change_set)?;
                if result.is_ok() {
                    self.record_use(topic, channel, change_set)?;
                }
                return Ok(result);
            }
            Event::Release {
                producer,
                topic,
                channel,
            } => self.release(
                source,
                origin,
                producer,
                topic,
                channel.as_deref(),
                change_set,
            )?,
            Event::Detach { producer, at } => {
                self.detach(origin.member, producer, *at, change_set)?;
            }
            Event::Vacate { producer, at } => {
                self.vacate(origin.member, producer, *at, change_set)?;
            }
            Event::SetActive { producer, active } => {
                return self.set_active(origin.member, producer, *active, change_set);
            }
            other => {
                let what = format!("{other:?} is not an event of a session");
                return Err(Error::invariant(what));
            }
        }
        Ok(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use crate::registry::fixture::{Fixture, assert_reloads, claim, declare, vacate};

    #[test]
    fn a_new_cluster_keeps_durable_names_and_the_history_but_no_nsqd() {
        let mut fixture = Fixture::with_history();
        fixture.register(&[1, 2], "h1", ("orders", Some("billing")));
        fixture.register(&[2], "h2", ("orders", Some("tail#ephemeral")));
        fixture.register(&[2], "h3", ("orders", None));
        fixture.apply_accepted(2, vacate("h3", 1));
        fixture.apply_accepted(1, declare("shop", ("mails", Some("audit")), true));
        // These are more claims than one event can remove.
        let topics = Vec::from_iter((0..3_000).map(|number| format!("t{number}#ephemeral")));
        fixture.apply(
            1,
            topics
                .iter()
                .map(|topic| claim("h1", (topic, None)))
                .collect(),
        );
        let db = &mut fixture.db;
        let history_len = db.history_len();

        db.remove_all_nsqds().unwrap();
        let totals = assert_reloads(db).totals();
        assert_eq!(
            (totals.topics, totals.channels, totals.producers),
            (2, 2, 0)
        );
        assert!(db.is_declared("mails", "audit") && !db.needs_sweep());
        assert_eq!(db.history_len(), history_len);
        assert_eq!(Vec::from_iter(db.current_members()), [1, 2]);
    }
}
