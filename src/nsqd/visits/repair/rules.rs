//! Decides whether a REGISTER is withheld, which pause a visit ends, and which channels a topic gets.
//!
//! Messages wait only in a topic without any channel, and its first channel takes them all. So only such a topic is
//! withheld, and only such a topic gets channels that nobody has declared.

use std::collections::BTreeSet;
use std::time::Duration;

use super::registry::may_have_durable_channel;
use crate::nsqd::client::channels::ChannelPlan;
use crate::nsqd::client::stats::TopicStats;
use crate::nsqd::owner::{ListingState, SessionId};
use crate::nsqd::visits::environment::Environment;
use crate::nsqd::visits::scheduler::{NsqdState, PriorListing, Task};

/// Two clocks that are both adjusted may differ in speed by one part in this many.
const MAX_CLOCK_DRIFT_DIVISOR: u32 = 50;

/// A listing is dated by a member whose copy of the cluster's time is behind by its distance from the leader.
const MAX_CLOCK_LAG: Duration = Duration::from_millis(200);

/// What happens to a REGISTER.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::nsqd::visits) enum Decision {
    /// It takes effect, and the topic needs no visit.
    Pass,
    /// It takes effect, and the topic is visited later.
    PassAndVisit(PriorListing),
    /// It takes effect only after the visit.
    Withhold(PriorListing),
    /// It takes effect, although the topic may need a repair.
    OverLimit,
}

/// Decides whether a session's REGISTER is withheld.
pub(in crate::nsqd::visits) fn decide_register(
    environment: &impl Environment,
    session: SessionId,
    nsqd: NsqdState,
    topic: &str,
    channel: Option<&str>,
) -> Decision {
    if channel.is_some() {
        // The topic has a channel, so no messages wait there. An ephemeral channel takes them too.
        return Decision::Pass;
    }
    let is_caught_up = environment.is_caught_up();
    if is_caught_up
        && environment.read_registry(|db| may_have_durable_channel(db, topic)) == Some(false)
    {
        // There is no channel that could miss the messages.
        return Decision::Pass;
    }
    let listing = environment.read_owner(|owner, db| owner.listing_state(session, topic, db));
    let prior_listing = match listing {
        // nsqd repeats its REGISTERs when it starts, and an earlier one has taken effect.
        ListingState::Registered => return Decision::Pass,
        // The nsqd has either reconnected, or lost its disk. Only the visit can tell which.
        ListingState::Listed | ListingState::Disconnected => PriorListing::Listed,
        // The nsqd has created the topic, perhaps before it could ask for the channels.
        ListingState::Unregistered | ListingState::Unlisted if is_caught_up => {
            PriorListing::Unlisted
        }
        // The registry may yet turn out to list the nsqd.
        ListingState::Unregistered | ListingState::Unlisted => PriorListing::Unknown,
    };
    if !nsqd.has_room {
        // An unrepaired topic is better than one that is never listed.
        Decision::OverLimit
    } else if nsqd.is_failing {
        // The visit would probably fail too, and only delay the listing.
        Decision::PassAndVisit(prior_listing)
    } else {
        // A lookup would send a consumer there, whose channel would take all waiting messages. A listed topic keeps its
        // claim, so a reconnect unlists nothing, but lookups at this member wait for the repair of a new process.
        Decision::Withhold(prior_listing)
    }
}

/// The channels of a topic in the registry.
#[derive(Debug)]
pub(in crate::nsqd::visits) struct RegistryChannels {
    /// All durable ones.
    pub(in crate::nsqd::visits) listed: BTreeSet<String>,
    /// The declared ones that the nsqd lacks. Unless a pause is resumed, a quorum has just confirmed them.
    pub(in crate::nsqd::visits) gap: BTreeSet<String>,
    /// Whether the topic has only one channel, counting ephemeral ones, and nobody has declared that channel.
    pub(in crate::nsqd::visits) is_single_and_undeclared: bool,
}

/// What a visit knows about the past of a topic on its nsqd.
#[derive(Debug, Clone, Copy)]
pub(in crate::nsqd::visits) enum TopicHistory {
    /// The nsqd has registered the topic without being listed for it.
    New,
    /// The nsqd was listed for the topic, and a member has dealt with its address this long ago.
    ListedFor(Duration),
    /// The visit is only for a gap or a pause, or the session has ended.
    Unknown,
}

/// The pause of an unfinished repair, which a visit completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::nsqd::visits) enum UnfinishedPause {
    /// This member has a note of it.
    Own,
    /// Another member has fallen silent during the topic's repair.
    OfLostMember,
}

/// Decides whether a topic's pause belongs to a repair. nsqd does not record who has paused, and any other pause stays.
pub(in crate::nsqd::visits) fn find_unfinished_pause(
    task: &Task,
    has_lost_member: bool,
    stats: &TopicStats,
    listed: &BTreeSet<String>,
) -> Option<UnfinishedPause> {
    // A repair pauses only for several channels, and before any of them has a message. This member's own visit has
    // created them by now, or has found the first.
    let looks_like_repair =
        listed.len() > 1 && !stats.channels.is_empty() && !stats.has_passed_messages_on();
    if !stats.paused {
        None
    } else if task.has_pause_note {
        Some(UnfinishedPause::Own)
    } else {
        (has_lost_member && looks_like_repair).then_some(UnfinishedPause::OfLostMember)
    }
}

/// Decides which channels a topic gets. Also returns whether they include undeclared ones.
pub(in crate::nsqd::visits) fn plan_channels(
    task: &Task,
    pause: Option<UnfinishedPause>,
    history: TopicHistory,
    uptime: Option<Duration>,
    stats: &TopicStats,
    channels: &RegistryChannels,
) -> (ChannelPlan, bool) {
    let RegistryChannels {
        listed,
        gap,
        is_single_and_undeclared,
    } = channels;
    let gets_undeclared = match history {
        // An earlier plan has kept the messages waiting, and is completed as it began.
        _ if pause == Some(UnfinishedPause::Own) => task.paused_for_undeclared,
        // A gap gets no second look, and any other repair creates all channels.
        _ if pause == Some(UnfinishedPause::OfLostMember) => true,
        // No messages wait, and the nsqd may lack a channel on purpose.
        _ if !stats.channels.is_empty() => false,
        // An earlier plan has failed before its pause.
        _ if task.paused_for_undeclared => true,
        // The topic may have come from disk, and an operator may have deleted the channel there. If the channel was not
        // deleted, its consumer gets all messages anyway. That is not true of several channels, so those are created.
        _ if *is_single_and_undeclared && !stats.has_only_new_messages() => false,
        // The nsqd would have got them all if it had asked.
        TopicHistory::New => true,
        // A new process may have lost its disk. At an old one, an operator may have deleted the last channel, so that the
        // messages wait for its successor.
        TopicHistory::ListedFor(listed_for) => has_restarted(uptime, listed_for),
        // A channel that takes the waiting messages cannot be undone.
        TopicHistory::Unknown => false,
    };
    let wanted = if gets_undeclared { listed } else { gap };
    let plan = if pause.is_some() {
        ChannelPlan::resuming(stats, wanted)
    } else {
        ChannelPlan::new(stats, wanted, wanted)
    };
    (plan, gets_undeclared)
}

/// Whether an nsqd's process is certainly newer than its listing, so that it may have lost its disk. Each duration is
/// measured on one clock, because the nsqd's may be hours off.
pub(in crate::nsqd::visits) fn has_restarted(
    uptime: Option<Duration>,
    listed_for: Duration,
) -> bool {
    let tolerance = MAX_CLOCK_LAG + listed_for / MAX_CLOCK_DRIFT_DIVISOR;
    uptime.is_some_and(|uptime| uptime < listed_for.saturating_sub(tolerance))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_is_clearly_newer_than_its_listing_has_restarted() {
        for (uptime, listed_for, expected) in [
            (Some(16_000), 20_000, true),
            (Some(20_000), 20_000, false),
            (Some(21_000), 20_000, false),
            (Some(86_000_000), 86_400_000, false),
            (Some(3_600_000), 86_400_000, true),
            (Some(300), 1_000, true),
            (Some(900), 1_000, false),
            (Some(0), 0, false),
            (None, 86_400_000, false),
        ] {
            let found = has_restarted(
                uptime.map(Duration::from_millis),
                Duration::from_millis(listed_for),
            );
            assert_eq!(found, expected, "{uptime:?} {listed_for}");
        }
    }
}
