//! Measures many consumers that each keep an HTTP connection of their own between their polls, as go-nsq does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;

use super::ScenarioContext;
use super::registry::{RegistrySize, register_commands, wait_for_lookup};
use super::workers::{lookup_path, topic_name};
use crate::clients::http::{Connection, get_request};
use crate::clients::v1::Session;
use crate::error::Result;
use crate::load;
use crate::targets::with_timeout;

pub(super) const WORKLOAD: &str = "consumers-poll";

/// In the first round, every consumer connects. In the others, only those whose connections were closed.
const ROUNDS: usize = 3;

/// With more, this one thread would let connections wait a second for their requests, which no real consumer does.
const MAX_CONCURRENT_POLLS: usize = 1_000;

/// Lets all consumers poll as fast as possible, several times.
pub(super) async fn run(context: &mut ScenarioContext<'_>, consumers: usize) -> Result<()> {
    let member = &context.target.members[context.target.follower().await?];
    let (address, path) = (member.http, lookup_path(&topic_name(0)));
    let mut nsqd = Session::open(member.tcp, "nsqd.example.org").await?;
    nsqd.pipeline(register_commands(RegistrySize::Small))
        .await?;
    wait_for_lookup("the nsqd to be listed", address, &path, |count| count == 1).await?;
    let mut connections = Vec::from_iter((0..consumers).map(|_| None));
    let turns = Arc::new(Semaphore::new(MAX_CONCURRENT_POLLS));
    let (started, mut unanswered) = (Instant::now(), 0);
    for _ in 0..ROUNDS {
        let polls = connections.into_iter().map(|kept| {
            let (request, turns) = (get_request(&path), turns.clone());
            async move {
                let _turn = turns.acquire().await;
                Ok(poll(address, kept, &request).await)
            }
        });
        connections =
            with_timeout("all consumers to get a response", load::try_join_all(polls)).await?;
        unanswered += connections.iter().filter(|kept| kept.is_none()).count();
    }
    context.record_elapsed(WORKLOAD, "s", started);
    context.record(WORKLOAD, "unanswered", unanswered as f64);
    context.record(
        WORKLOAD,
        "peak MB",
        context.target.peak_resident_megabytes()?,
    );
    Ok(())
}

/// Returns the connection if the lookup has succeeded. Like Go, repeats the request only if a kept connection fails.
async fn poll(address: SocketAddr, kept: Option<Connection>, request: &[u8]) -> Option<Connection> {
    if let Some(mut connection) = kept
        && let Ok(response) = connection.send(request).await
    {
        return (response.status == 200).then_some(connection);
    }
    let mut connection = Connection::open(address).await.ok()?;
    (connection.send(request).await.ok()?.status == 200).then_some(connection)
}
