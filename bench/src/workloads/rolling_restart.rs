//! Measures for how long consumers cannot find a running nsqd when its lookupds restart one after the other.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use super::ScenarioContext;
use super::workers::listed_ports;
use crate::error::Result;
use crate::targets::{Target, wait_until, with_timeout};

pub(super) const WORKLOAD: &str = "rolling-restart";

const TOPIC: &str = "orders";

/// The pause after each lookupd is ready again.
const RESTART_INTERVAL: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run(context: &mut ScenarioContext<'_>, program: &Path) -> Result<()> {
    let metadata = format!(r#"{{"topics":[{{"name":"{TOPIC}"}}]}}"#);
    let _nsqd = context.target.start_nsqd(program, &metadata)?;
    let lookupds = Vec::from_iter(context.target.members.iter().map(|member| member.http));
    for lookupd in &lookupds {
        wait_until("the nsqd to be listed", || async {
            !listed_ports(*lookupd, TOPIC).await.is_empty()
        })
        .await?;
    }
    let mut unlisted = Duration::ZERO;
    let watch_restarts = async {
        loop {
            poll(&lookupds, &mut unlisted).await;
        }
    };
    tokio::select! {
        restarted = restart_in_turn(&mut context.target) => restarted?,
        () = watch_restarts => {}
    }
    let watch_return = async {
        while !poll(&lookupds, &mut unlisted).await {}
        Ok(())
    };
    with_timeout("the nsqd to be listed again", watch_return).await?;
    context.record(WORKLOAD, "unlisted s", unlisted.as_secs_f64());
    Ok(())
}

async fn restart_in_turn(target: &mut Target) -> Result<()> {
    for index in 0..target.members.len() {
        let process = &mut target.members[index].process;
        process.kill()?;
        process.start()?;
        target.wait_until_ready().await?;
        tokio::time::sleep(RESTART_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether any lookupd lists the nsqd. If none does, adds the time until the next poll to `unlisted`.
async fn poll(lookupds: &[SocketAddr], unlisted: &mut Duration) -> bool {
    let started = Instant::now();
    let mut is_listed = false;
    for lookupd in lookupds {
        is_listed = is_listed || !listed_ports(*lookupd, TOPIC).await.is_empty();
    }
    tokio::time::sleep(POLL_INTERVAL).await;
    if !is_listed {
        *unlisted += started.elapsed();
    }
    is_listed
}
