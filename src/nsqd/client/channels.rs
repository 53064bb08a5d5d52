//! Creates the channels that a topic lacks on one nsqd, so that each of them gets the messages that wait in the topic.
//!
//! A topic without channels keeps its messages, and its first channel takes them all. nsqd cannot create several
//! channels in one request, so such a topic is paused meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlookupd_raft::storage::registry::values::is_ephemeral;

use super::NsqdError;
use super::stats::TopicStats;

/// How often a request is sent while the topic is paused.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An unpause is not repeated after this time, because a member's timeout for each attempt is long.
const UNPAUSE_RETRY_PERIOD: Duration = Duration::from_secs(30);

/// The requests that a plan needs. The simulation of visits replaces them.
pub(crate) trait TopicRequests: Send + Sync {
    /// Creates a channel. Unlike a consumer's subscription, this never creates the topic.
    fn create_channel(
        &self,
        topic: &str,
        channel: &str,
    ) -> impl Future<Output = Result<(), NsqdError>> + Send;

    /// A paused topic keeps its messages, instead of copying them to its channels.
    fn set_paused(
        &self,
        topic: &str,
        is_paused: bool,
    ) -> impl Future<Output = Result<(), NsqdError>> + Send;
}

/// What to do to one topic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChannelPlan {
    pub(crate) topic: String,
    /// The channels to create.
    pub(crate) channels: BTreeSet<String>,
    pub(crate) needs_pause: bool,
    pub(crate) needs_unpause: bool,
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
        // A topic that somebody else has paused stays paused.
        let needs_pause = has_waiting_messages && channels.len() > 1 && !topic.paused;
        ChannelPlan {
            topic: topic.name.clone(),
            channels,
            needs_pause,
            needs_unpause: needs_pause,
        }
    }

    /// Plans to finish an earlier plan that has left the topic paused.
    pub(crate) fn resuming(topic: &TopicStats, listed: &BTreeSet<String>) -> ChannelPlan {
        ChannelPlan {
            needs_pause: false,
            needs_unpause: true,
            ..ChannelPlan::new(topic, listed, listed)
        }
    }
}

/// Follows the execution of a plan.
pub(crate) trait PlanObserver {
    /// Whether the caller returns to a topic that stays paused, and then creates its channels before it unpauses it.
    const RESUMES_LATER: bool = false;

    /// Whether the channel is still to be created. Asked right before each attempt.
    fn is_wanted(&mut self, _channel: &str) -> impl Future<Output = bool> + Send {
        async { true }
    }

    fn on_created(&mut self, channel: &str);
}

/// Why a plan was not completed.
#[derive(Debug)]
pub(crate) struct PlanError {
    pub(crate) cause: NsqdError,
    pub(crate) pause: PauseState,
    /// The channel that could not be created.
    pub(crate) channel: Option<String>,
}

/// What a failed plan has left of its pause, from the least to the most doubtful.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseState {
    /// There was no pause, or it has ended.
    None,
    /// The nsqd has not confirmed an unpause.
    MayRemain,
    /// The pause got no response, so it can arrive even after an unpause.
    MayArriveLate,
}

/// Executes a plan. A topic that is deleted meanwhile is no error: if it returns, it asks for its channels again.
///
/// The caller must not cancel the future, or the topic stays paused.
pub(crate) async fn execute<O: PlanObserver>(
    nsqd: &impl TopicRequests,
    plan: &ChannelPlan,
    observer: &mut O,
) -> Result<(), PlanError> {
    let created = match pause_if_needed(nsqd, plan).await {
        Ok(()) => create_each(nsqd, plan, observer).await,
        // The pause was never sent.
        Err(error) if matches!(error.cause, NsqdError::Unreachable { .. }) => return Err(error),
        failed => failed,
    };
    if !plan.needs_unpause {
        return created;
    }
    let unpaused = match &created {
        // Once the nsqd responds again, an unpause that is sent now could overtake the missing channels.
        Err(error) if O::RESUMES_LATER && error.cause.is_unanswered() => Err(error.cause.clone()),
        // Also if the pause was refused, because a proxy may have passed it on.
        _ => unpause_with_retries(nsqd, &plan.topic).await,
    };
    let Err(cause) = unpaused else {
        return created;
    };
    let mut error = created.err().unwrap_or(PlanError {
        cause,
        pause: PauseState::None,
        channel: None,
    });
    error.pause = error.pause.max(PauseState::MayRemain);
    Err(error)
}

async fn pause_if_needed(nsqd: &impl TopicRequests, plan: &ChannelPlan) -> Result<(), PlanError> {
    if !plan.needs_pause {
        return Ok(());
    }
    let (cause, pause) = match nsqd.set_paused(&plan.topic, true).await {
        Ok(()) | Err(NsqdError::NotFound) => return Ok(()),
        Err(cause @ NsqdError::ResponseLost { .. }) => (cause, PauseState::MayArriveLate),
        Err(cause) => (cause, PauseState::None),
    };
    Err(PlanError {
        cause,
        pause,
        channel: None,
    })
}

async fn create_each<O: PlanObserver>(
    nsqd: &impl TopicRequests,
    plan: &ChannelPlan,
    observer: &mut O,
) -> Result<(), PlanError> {
    for channel in &plan.channels {
        let mut attempts = 0;
        while observer.is_wanted(channel).await {
            attempts += 1;
            let cause = match nsqd.create_channel(&plan.topic, channel).await {
                Ok(()) => {
                    observer.on_created(channel);
                    break;
                }
                Err(NsqdError::NotFound) => return Ok(()),
                Err(cause) => cause,
            };
            // After the unpause, nobody could give the channel the waiting messages any more.
            let is_last_chance = plan.needs_unpause && !(O::RESUMES_LATER && cause.is_unanswered());
            if !is_last_chance || attempts == MAX_ATTEMPTS {
                return Err(PlanError {
                    cause,
                    pause: PauseState::None,
                    channel: Some(channel.clone()),
                });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}

async fn unpause_with_retries(nsqd: &impl TopicRequests, topic: &str) -> Result<(), NsqdError> {
    let started_at = tokio::time::Instant::now();
    let mut attempts = 1;
    loop {
        match nsqd.set_paused(topic, false).await {
            Ok(()) | Err(NsqdError::NotFound) => return Ok(()),
            Err(error)
                if attempts == MAX_ATTEMPTS || started_at.elapsed() > UNPAUSE_RETRY_PERIOD =>
            {
                return Err(error);
            }
            Err(_) => attempts += 1,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(String::from).collect()
    }

    /// An nsqd that responds to nothing.
    struct Silent;

    fn no_response() -> Result<(), NsqdError> {
        Err(NsqdError::ResponseLost {
            port: 4151,
            reason: "no response".into(),
        })
    }

    impl TopicRequests for Silent {
        async fn create_channel(&self, _: &str, _: &str) -> Result<(), NsqdError> {
            no_response()
        }

        async fn set_paused(&self, _: &str, _: bool) -> Result<(), NsqdError> {
            no_response()
        }
    }

    impl PlanObserver for () {
        fn on_created(&mut self, channel: &str) {
            panic!("{channel} was created");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_pause_may_arrive_late_also_if_the_unpause_fails() {
        for (needs_pause, expected) in [
            (true, PauseState::MayArriveLate),
            (false, PauseState::MayRemain),
        ] {
            let plan = ChannelPlan {
                topic: "orders".into(),
                channels: names("a b"),
                needs_pause,
                needs_unpause: true,
            };
            let error = execute(&Silent, &plan, &mut ()).await.unwrap_err();
            assert_eq!(error.pause, expected);
        }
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
