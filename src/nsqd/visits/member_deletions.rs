//! Decides from an nsqd's statistics whether the channels that it has unregistered were deleted for good. PURE.
//!
//! An UNREGISTER alone proves nothing. nsqd also sends one while it exits, and can send it after the REGISTER of a channel
//! that was created again. A drain really deletes each channel once it is empty, but only to replace the nsqd.
//!
//! | the statistics show | the channel |
//! |---|---|
//! | no such topic, or the channel | stays |
//! | no other channel with messages | was deleted |
//! | another channel with messages | is checked again after ten seconds |
//! | at that check, a new message in the topic | was deleted, because a draining nsqd accepts none |
//! | at that check, none | stays |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::nsqd::client::stats::{ChannelStats, NsqdStats};

/// How long a topic whose channels hold messages has to receive a new one.
pub(super) const DRAIN_CHECK_DELAY: Duration = Duration::from_secs(10);

/// The channels of one topic that an nsqd has unregistered, and that no other nsqd had.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeletionCheck {
    pub(super) channels: BTreeSet<Arc<str>>,
    /// How many messages the topic had received at the first check, if this is the second.
    received_before: Option<u64>,
}

/// What follows from a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Confirmed(BTreeSet<Arc<str>>),
    MayBeDraining(DeletionCheck),
    NoEvidence,
}

impl DeletionCheck {
    pub(super) fn evaluate(&self, topic: &str, response: &NsqdStats) -> Finding {
        let Some(stats) = response.topic(topic) else {
            return Finding::NoEvidence;
        };
        let mut channels = self.channels.clone();
        channels.retain(|channel| !stats.has_channel(channel));
        let may_have_backlog = stats.channels.iter().any(may_hold_messages);
        match (self.received_before, stats.received()) {
            _ if channels.is_empty() => Finding::NoEvidence,
            (None, _) if !may_have_backlog => Finding::Confirmed(channels),
            (None, received_before @ Some(_)) => Finding::MayBeDraining(DeletionCheck {
                channels,
                received_before,
            }),
            // It does not matter whether the backlog has gone meanwhile, because that is also how a drain ends.
            (Some(before), Some(now)) if now > before => Finding::Confirmed(channels),
            _ => Finding::NoEvidence,
        }
    }
}

fn may_hold_messages(channel: &ChannelStats) -> bool {
    let messages = channel.messages();
    messages.at_least > 0 || !messages.is_exact
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The statistics of the topic `orders` with one channel, and of a busy topic, which must not count.
    fn stats(channel: &str, depth: i64, received: Option<u64>) -> NsqdStats {
        let channels = [json!({ "channel_name": channel, "depth": depth })];
        let topic = json!({
            "topic_name": "orders", "depth": 0, "message_count": received, "channels": channels
        });
        let busy =
            json!({ "topic_name": "clicks", "depth": 9, "message_count": 9, "channels": [] });
        serde_json::from_value(json!({ "topics": [busy, topic] })).unwrap()
    }

    #[test]
    fn a_deletion_is_confirmed_only_if_the_channel_is_gone_and_its_nsqd_is_not_draining() {
        let check = |received_before| DeletionCheck {
            channels: BTreeSet::from(["old".into()]),
            received_before,
        };
        let confirmed = || Finding::Confirmed(check(None).channels);
        let draining = || Finding::MayBeDraining(check(Some(5)));
        for (before, response, expected) in [
            (None, stats("other", 0, Some(5)), confirmed()),
            (None, stats("old", 0, Some(5)), Finding::NoEvidence),
            (None, stats("other", 1, Some(5)), draining()),
            (None, stats("other", -1, Some(5)), draining()),
            (None, stats("other", 1, None), Finding::NoEvidence),
            (Some(5), stats("other", 1, Some(6)), confirmed()),
            (Some(5), stats("old", 1, Some(6)), Finding::NoEvidence),
            (Some(5), stats("other", 1, Some(5)), Finding::NoEvidence),
            (Some(5), stats("other", 0, Some(5)), Finding::NoEvidence),
        ] {
            let found = check(before).evaluate("orders", &response);
            assert_eq!(found, expected, "{before:?} {response:?}");
            assert_eq!(
                check(before).evaluate("mails", &response),
                Finding::NoEvidence
            );
        }
    }
}
