//! Decides whether a durable channel gets the messages of its topic. PURE.

use serde::Serialize;

/// Which of its topic's messages a durable channel gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Delivery {
    /// Every nsqd of the topic has the channel. A topic without nsqds has no messages to miss.
    Complete,
    /// An nsqd of the topic lacks the channel, and others have it or may have it.
    Incomplete,
    /// None of the topic's nsqds has the channel.
    NoMessages,
    /// The messages that the channel lacks wait in the topic, until a member has created the channel.
    WaitingForRepair,
    /// No nsqd is known to lack the channel, but one may.
    Unknown,
}

/// What a survey has seen of a channel, in numbers of its topic's nsqds.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChannelEvidence {
    pub(super) present: usize,
    pub(super) absent: usize,
    /// How many of the nsqds without the channel are being repaired.
    pub(super) awaiting_repair: usize,
    /// Whether every nsqd that may have the topic has reported.
    pub(super) is_topic_fully_seen: bool,
    /// Whether only the second look has found a difference, as happens while a channel is created or deleted.
    pub(super) is_difference_new: bool,
}

impl ChannelEvidence {
    pub(super) fn delivery(self) -> Delivery {
        if self.absent == 0 && self.is_topic_fully_seen {
            Delivery::Complete
        } else if self.absent == 0 || self.is_difference_new {
            Delivery::Unknown
        } else if self.absent == self.awaiting_repair {
            Delivery::WaitingForRepair
        } else if self.present + self.awaiting_repair == 0 && self.is_topic_fully_seen {
            Delivery::NoMessages
        } else {
            Delivery::Incomplete
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Delivery::*;
    use super::*;

    #[test]
    fn a_verdict_about_all_nsqds_needs_the_reports_of_all() {
        for ((present, absent, awaiting_repair), is_difference_new, if_seen, if_unseen) in [
            ((0, 0, 0), false, Complete, Unknown),
            ((2, 0, 0), true, Complete, Unknown),
            ((1, 1, 0), false, Incomplete, Incomplete),
            ((0, 2, 0), false, NoMessages, Incomplete),
            ((0, 2, 0), true, Unknown, Unknown),
            ((0, 2, 1), false, Incomplete, Incomplete),
            ((0, 2, 2), false, WaitingForRepair, WaitingForRepair),
        ] {
            for (is_topic_fully_seen, expected) in [(true, if_seen), (false, if_unseen)] {
                let evidence = ChannelEvidence {
                    present,
                    absent,
                    awaiting_repair,
                    is_topic_fully_seen,
                    is_difference_new,
                };
                assert_eq!(evidence.delivery(), expected, "{evidence:?}");
            }
        }
    }
}
