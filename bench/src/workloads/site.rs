//! Connects the imitated nsqds of a site, which register their names with every lookupd.

use super::fleet::{open_session, wait_until_listed};
use super::workers::{channel_name, lookup_path, topic_name};
use crate::clients::v1::Session;
use crate::error::Result;
use crate::targets::Target;

/// Each nsqd has all of these topics, each with one channel.
pub(super) const TOPICS: usize = 50;

/// Connects the nsqds on which an ordinary day and overload are measured.
pub(super) async fn connect(target: &Target, nsqds: usize) -> Result<Vec<Session>> {
    connect_with(target, nsqds, TOPICS, |_| vec![channel_name(0)]).await
}

/// Connects each nsqd to every lookupd, and waits until all list them. They stay listed while the sessions are kept.
/// `channels` gets the number of an nsqd, and returns the channels that it has in each topic.
pub(super) async fn connect_with(
    target: &Target,
    nsqds: usize,
    topics: usize,
    channels: impl Fn(usize) -> Vec<String>,
) -> Result<Vec<Session>> {
    let mut sessions = Vec::new();
    for member in &target.members {
        for number in 0..nsqds {
            let mut session = open_session(member.tcp, number).await?;
            let lines = (0..topics).map(topic_name).flat_map(|topic| {
                channels(number)
                    .into_iter()
                    .map(move |channel| format!("REGISTER {topic} {channel}"))
            });
            session.pipeline(lines.chain(["PING".into()])).await?;
            sessions.push(session);
        }
        wait_until_listed(member.http, &lookup_path(&topic_name(topics - 1)), nsqds).await?;
    }
    Ok(sessions)
}
