//! Creates the channels that a topic lacks on one nsqd, so that each of them gets the messages that wait in the topic.
//!
//! A topic without channels keeps its messages, and its first channel takes them all. nsqd cannot create several
//! channels in one request, so such a topic is paused meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use super::stats::TopicStats;
use super::{NsqdClient, NsqdError};

/// How often a request is sent while the topic is paused.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What to do to one topic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChannelPlan {
    pub(crate) topic: String,
    /// The channels to create.
    pub(crate) channels: BTreeSet<String>,
    pub(crate) needs_pause: bool,
}

impl ChannelPlan {
    /// Plans to create the `required` channels that the topic lacks. `listed` is what `/channels` returns for the topic.
    pub(crate) fn new(
        topic: &TopicStats,
        required: &BTreeSet<String>,
        listed: &BTreeSet<String>,
    ) -> ChannelPlan {
        let mut channels: BTreeSet<String> = required
            .iter()
            .filter(|channel| !topic.has_channel(channel))
            .cloned()
            .collect();
        let has_waiting_messages = topic.channels.is_empty();
        // This is the only chance for the other channels to get the waiting messages. A new topic would have got them too.
        if has_waiting_messages && !channels.is_empty() {
            channels.extend(
                listed
                    .iter()
                    .filter(|channel| !is_ephemeral(channel))
                    .cloned(),
            );
        }
        ChannelPlan {
            topic: topic.name.clone(),
            // A topic that somebody else has paused stays paused.
            needs_pause: has_waiting_messages && channels.len() > 1 && !topic.paused,
            channels,
        }
    }
}

/// Follows the execution of a plan.
pub(crate) trait PlanObserver {
    /// Whether the channel is still to be created. Asked right before each attempt.
    async fn is_wanted(&mut self, _channel: &str) -> bool {
        true
    }

    fn on_created(&mut self, channel: &str);

    /// Reports each failed request at once, also if the request is then repeated.
    fn on_error(&mut self, _error: &NsqdError) {}
}

/// Why a plan was not completed.
#[derive(Debug)]
pub(crate) struct PlanError {
    pub(crate) cause: NsqdError,
    /// Whether the topic may be paused now, or by a request that is still on its way.
    pub(crate) may_stay_paused: bool,
    /// The channel that could not be created during the pause, and so can miss the waiting messages.
    pub(crate) missed_channel: Option<String>,
}

impl NsqdClient {
    /// Executes a plan. A topic that is deleted meanwhile is no error: if it returns, it asks for its channels again.
    ///
    /// The caller must not cancel the future, or the topic stays paused.
    pub(crate) async fn create_channels(
        &self,
        plan: &ChannelPlan,
        observer: &mut impl PlanObserver,
    ) -> Result<(), PlanError> {
        if !plan.needs_pause {
            return self
                .create_each(plan, 1, observer)
                .await
                .map_err(|error| PlanError {
                    missed_channel: None,
                    ..error
                });
        }
        let created = match self.pause(&plan.topic).await {
            // After the unpause, nobody could give a channel the waiting messages any more, so these requests are repeated.
            Ok(()) => self.create_each(plan, MAX_ATTEMPTS, observer).await,
            Err(NsqdError::NotFound) => return Ok(()),
            Err(cause) => {
                observer.on_error(&cause);
                // The unpause can overtake a pause that has got no response.
                let may_stay_paused = matches!(cause, NsqdError::ResponseLost(_));
                Err(PlanError {
                    cause,
                    may_stay_paused,
                    missed_channel: None,
                })
            }
        };
        // Also if the pause has failed, because a proxy may have passed it on.
        match self.unpause_with_retries(&plan.topic, observer).await {
            Ok(()) => created,
            Err(cause) => Err(PlanError {
                cause,
                may_stay_paused: true,
                missed_channel: created.err().and_then(|error| error.missed_channel),
            }),
        }
    }

    async fn create_each(
        &self,
        plan: &ChannelPlan,
        max_attempts: usize,
        observer: &mut impl PlanObserver,
    ) -> Result<(), PlanError> {
        for channel in &plan.channels {
            let mut attempt = 1;
            while observer.is_wanted(channel).await {
                match self.create_channel(&plan.topic, channel).await {
                    Ok(()) => {
                        observer.on_created(channel);
                        break;
                    }
                    Err(NsqdError::NotFound) => return Ok(()),
                    Err(cause) => {
                        observer.on_error(&cause);
                        if attempt == max_attempts {
                            return Err(PlanError {
                                cause,
                                may_stay_paused: false,
                                missed_channel: Some(channel.clone()),
                            });
                        }
                    }
                }
                attempt += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    async fn unpause_with_retries(
        &self,
        topic: &str,
        observer: &mut impl PlanObserver,
    ) -> Result<(), NsqdError> {
        let mut attempt = 1;
        loop {
            match self.unpause(topic).await {
                Ok(()) | Err(NsqdError::NotFound) => return Ok(()),
                Err(error) => {
                    observer.on_error(&error);
                    if attempt == MAX_ATTEMPTS {
                        return Err(error);
                    }
                }
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn only_a_topic_that_keeps_its_messages_is_paused_and_gets_all_listed_channels() {
        for (existing, is_paused, required, listed, created, needs_pause) in [
            ("", false, "a", "a b c#ephemeral", "a b", true),
            ("", true, "a", "a b", "a b", false),
            ("", false, "a", "a c#ephemeral", "a", false),
            ("", false, "", "a b", "", false),
            ("a", false, "a b c", "a b c d", "b c", false),
            ("x#ephemeral", false, "a b", "a b c", "a b", false),
            ("a b", false, "a", "a b c", "", false),
        ] {
            let channels: Vec<_> = names(existing)
                .iter()
                .map(|name| json!({"channel_name": name, "depth": 0, "client_count": 0}))
                .collect();
            let topic =
                json!({"topic_name": "t", "depth": 0, "paused": is_paused, "channels": channels});
            let topic = serde_json::from_value(topic).unwrap();
            let plan = ChannelPlan::new(&topic, &names(required), &names(listed));
            assert_eq!(
                (plan.channels, plan.needs_pause),
                (names(created), needs_pause),
                "{existing:?} {required:?}"
            );
        }
    }
}
