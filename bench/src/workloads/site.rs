//! Connects the imitated nsqds on which an ordinary day and overload are measured.

use super::fleet::{open_session, wait_until_listed};
use super::workers::{channel_name, lookup_path, topic_name};
use crate::clients::v1::Session;
use crate::error::Result;
use crate::targets::Target;

/// Each nsqd has all of these topics, each with one channel.
pub(super) const TOPICS: usize = 50;

/// Connects each nsqd to every lookupd, and waits until all list them. They stay listed while the sessions are kept.
pub(super) async fn connect(target: &Target, nsqds: usize) -> Result<Vec<Session>> {
    let register = |topic| format!("REGISTER {} {}", topic_name(topic), channel_name(0));
    let mut sessions = Vec::new();
    for member in &target.members {
        for number in 0..nsqds {
            let mut session = open_session(member.tcp, number).await?;
            session
                .pipeline((0..TOPICS).map(register).chain(["PING".into()]))
                .await?;
            sessions.push(session);
        }
        wait_until_listed(member.http, &lookup_path(&topic_name(TOPICS - 1)), nsqds).await?;
    }
    Ok(sessions)
}
