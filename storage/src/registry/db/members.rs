//! Tracks members: their last applied batches, the starts of their incarnations, their removal.

use std::collections::{BTreeMap, BTreeSet};

use super::RegistrationDb;
use crate::error::Result;
use crate::registry::db::change_set::ChangeSet;
use crate::registry::db::expect_found;
use crate::registry::event::{BatchResult, MemberBatch, Refusal};
use crate::registry::history::Action;
use crate::registry::rows::{AttachmentNumber, IncarnationStart, MemberRow, Row};
use crate::registry::values::{MemberId, UnixMillis};

/// A stored log may lack the absence of a member that restarted within this time. It must replay to the same state
/// hash, so such a member counts as alive until this long before its first batch.
const UNNOTICED_RESTART_WINDOW_MS: UnixMillis = 4_000;

/// The maximum number of starts stored for one member. A member that keeps crashing, and gets attachments in each
/// incarnation, accumulates one per incarnation until those attachments time out.
const MAX_INCARNATION_STARTS: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) row: MemberRow,
    /// The starts of its incarnations.
    pub(super) starts: BTreeMap<u64, IncarnationStart>,
    /// Its live attachments, by the incarnation that recorded them.
    pub(super) attachments: BTreeSet<(u64, AttachmentNumber)>,
}

/// Whether a batch directly follows the last one applied: it is the next of the same incarnation,
/// or the first of a newer one.
fn is_next_batch(last: &MemberRow, batch: &MemberBatch) -> bool {
    if batch.incarnation == last.incarnation {
        Some(batch.sequence) == last.sequence.checked_add(1)
    } else {
        batch.incarnation > last.incarnation && batch.sequence == 1
    }
}

impl Member {
    /// The first start after an incarnation.
    pub(super) fn start_after(&self, incarnation: u64) -> Option<IncarnationStart> {
        self.starts
            .range(incarnation.checked_add(1)?..)
            .map(|(_, start)| *start)
            .next()
    }
}

impl RegistrationDb {
    /// The state of a member; `None` if it has never proposed.
    pub fn member(&self, member: MemberId) -> Option<&MemberRow> {
        self.members.get(&member).map(|member| &member.row)
    }

    /// The members that have proposed and were not removed.
    pub fn current_members(&self) -> impl Iterator<Item = MemberId> {
        self.members
            .iter()
            .filter(|(_, member)| !member.row.removed)
            .map(|(member, _)| *member)
    }

    /// The highest id of a member that has proposed or was removed.
    pub fn max_member_id(&self) -> Option<MemberId> {
        self.members.keys().next_back().copied()
    }

    /// Whether a batch is the first one after a restart of its member, which is not recorded as away.
    pub fn is_unrecorded_restart(&self, batch: &MemberBatch) -> bool {
        self.member(batch.member)
            .is_some_and(|row| row.incarnation < batch.incarnation && row.away.is_none())
    }

    /// The known result of a batch that was already applied or superseded; `None` if it is to be
    /// applied.
    pub fn duplicate_result(&self, batch: &MemberBatch) -> Option<BatchResult> {
        let known = &self.members.get(&batch.member)?.row;
        let last = (known.incarnation, known.sequence);
        let this = (batch.incarnation, batch.sequence);
        if known.removed || this < last {
            return Some(BatchResult::Superseded);
        }
        (this == last).then(|| BatchResult::Applied {
            refused: known.refused.clone(),
        })
    }

    /// Records the start of a batch: its member is no longer away, and the first batch of an
    /// incarnation supersedes all earlier ones.
    pub(super) fn begin_batch(
        &mut self,
        batch: &MemberBatch,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        let member = self.members.entry(batch.member).or_default();
        let before = member.row.clone();
        debug_assert!(
            is_next_batch(&before, batch) && !before.removed,
            "batch {}.{} of member {} follows {}.{}",
            batch.incarnation,
            batch.sequence,
            batch.member,
            before.incarnation,
            before.sequence
        );
        // The existing attachments become inherited. Their timeout and their expiry depend on when that happened.
        if before.incarnation < batch.incarnation && !member.attachments.is_empty() {
            let last_heard = before.away.map_or(
                batch.at.saturating_sub(UNNOTICED_RESTART_WINDOW_MS),
                |away| away.last_heard,
            );
            let start = IncarnationStart {
                at: batch.at,
                last_heard,
            };
            member.starts.insert(batch.incarnation, start);
            change_set.insert(&Row::IncarnationStart(
                batch.member,
                batch.incarnation,
                start,
            ))?;
        }
        if before.away.is_some() || before.incarnation != batch.incarnation {
            self.change_member(batch.member, change_set, |row| {
                row.away = None;
                row.incarnation = batch.incarnation;
            })?;
            self.prune_starts(batch.member, change_set)?;
            let action = match before.incarnation {
                0 => Action::Joined,
                known if known < batch.incarnation => Action::Restarted,
                _ => Action::Returned,
            };
            self.record_member_action(action, batch.member, batch.at, change_set)?;
        }
        Ok(())
    }

    pub(super) fn end_batch(
        &mut self,
        batch: &MemberBatch,
        refused: &[(u32, Refusal)],
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.change_member(batch.member, change_set, |row| {
            debug_assert!(
                row.incarnation == batch.incarnation,
                "a batch ends that did not begin"
            );
            row.sequence = batch.sequence;
            // A resent batch must get the same result as the original.
            row.refused = refused.to_vec();
        })
    }

    /// Marks a member as removed. Its row stays, so that a late batch is not applied. Its
    /// attachments are hidden from now on, and removed by sweeps.
    pub(super) fn remove_member(
        &mut self,
        member: MemberId,
        change_set: &mut ChangeSet,
    ) -> Result<()> {
        self.change_member(member, change_set, |row| {
            *row = MemberRow {
                removed: true,
                ..MemberRow::default()
            };
        })?;
        self.sweep(change_set)
    }

    /// A live attachment of a removed member.
    pub(super) fn attachment_of_removed_member(&self) -> Option<AttachmentNumber> {
        self.members
            .values()
            .filter(|member| member.row.removed)
            .find_map(|member| member.attachments.first().map(|(_, number)| *number))
    }

    /// Updates the index of a member's attachments by incarnation.
    pub(super) fn update_attachment_index(
        &mut self,
        member: MemberId,
        incarnation: u64,
        number: AttachmentNumber,
        is_added: bool,
    ) {
        let attachments = &mut self.members.entry(member).or_default().attachments;
        let changed = if is_added {
            attachments.insert((incarnation, number))
        } else {
            attachments.remove(&(incarnation, number))
        };
        debug_assert!(
            changed,
            "attachment {number} is already indexed at member {member}, or never was"
        );
    }

    /// Drops the starts that no attachment refers to, and one more if there are still too many.
    fn prune_starts(&mut self, id: MemberId, change_set: &mut ChangeSet) -> Result<()> {
        let member = expect_found(self.members.get_mut(&id), &id, "member")?;
        let mut from = 0;
        let mut obsolete = Vec::new();
        for incarnation in member.starts.keys() {
            let mut named = member.attachments.range((from, 0)..(*incarnation, 0));
            match named.next() {
                Some(_) => from = *incarnation,
                None => obsolete.push(*incarnation),
            }
        }
        if obsolete.is_empty() && member.starts.len() > MAX_INCARNATION_STARTS {
            // An attachment between two starts is dated by the later one, so merging the closest
            // pair loses the least precision.
            let pairs = member.starts.iter().zip(member.starts.values().skip(1));
            let gap = |((_, start), next): &((&u64, &IncarnationStart), &IncarnationStart)| {
                next.at.abs_diff(start.at)
            };
            obsolete.extend(
                pairs
                    .min_by_key(gap)
                    .map(|((incarnation, _), _)| *incarnation),
            );
        }
        for incarnation in obsolete {
            if let Some(start) = member.starts.remove(&incarnation) {
                change_set.remove(&Row::IncarnationStart(id, incarnation, start))?;
            }
        }
        Ok(())
    }

    pub(super) fn change_member(
        &mut self,
        id: MemberId,
        change_set: &mut ChangeSet,
        change: impl FnOnce(&mut MemberRow),
    ) -> Result<()> {
        let row = &mut self.members.entry(id).or_default().row;
        let old = row.clone();
        change(row);
        let new = row.clone();
        // Every batch changes the sequence. Only these fields affect lookups, and so outdate cached responses.
        change_set.invalidations.members_changed |=
            (old.away, old.removed, old.incarnation) != (new.away, new.removed, new.incarnation);
        // A member without any state has no row.
        let to_row = |row: MemberRow| (row != MemberRow::default()).then_some(Row::Member(id, row));
        change_set.update(to_row(old), to_row(new))
    }
}
