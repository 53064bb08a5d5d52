//! Finds the nsqds that have restarted with an empty disk while no member ran.
//!
//! No member has seen such an nsqd stop, and it may connect only after 15 seconds. A consumer that is sent there meanwhile
//! takes the waiting messages from the other channels. So if no other member has kept running, a starting member asks its
//! own inherited nsqds before it serves its registry. `rules` decides, and this file sends the requests.

mod rules;

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftlookupd_raft::NodeHandle;
use tokio::time::timeout;

use super::environment::Environment;
use super::{Target, Visits};
use crate::net::address::join_host_port;
use crate::nsqd::client::NsqdError;
use crate::nsqd::handle::OwnerHandle;
use rules::Check;

/// How long all checks together may delay the first lookups.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

impl Visits {
    /// Unlists this member's emptied nsqds. Call it before the registry is served: until then there are no visits, so the
    /// checks can use the files of all `max_visits`.
    pub(crate) async fn unlist_emptied_nsqds(
        &self,
        node: &NodeHandle,
        owner: &OwnerHandle,
        max_visits: usize,
    ) {
        let member = node.member_id();
        let nsqds = node.read(|db| db.attached_producers(member));
        let checks = stream::iter(nsqds).for_each_concurrent(max_visits, async |id| {
            // The repair deals with an nsqd that has connected.
            if owner.since_last_ping(&id).is_some() {
                return;
            }
            let Some(check) = node.read(|db| Check::plan(member, id, db)) else {
                return;
            };
            let id = &check.nsqd.id;
            let nsqd = join_host_port(&id.broadcast_address, id.tcp_port);
            match self.is_emptied(node, &check).await {
                Ok(true) => {
                    owner.unlist_emptied(id.clone(), check.last_connected_at, node.now());
                    tracing::info!(
                        nsqd,
                        "an nsqd has restarted without its channels, so it is listed only once it connects"
                    );
                }
                Ok(false) => {}
                Err(error) => tracing::debug!(nsqd, %error, "could not ask an nsqd for its channels"),
            }
        });
        // An nsqd that has not responded by then stays listed.
        let _ = timeout(CHECK_TIMEOUT, checks).await;
    }

    async fn is_emptied(&self, node: &NodeHandle, check: &Check) -> Result<bool, NsqdError> {
        let (environment, nsqd) = (&self.environment, &check.nsqd);
        let target = Target::new(&nsqd.id, &nsqd.info, &nsqd.remote_address, None);
        let other_nsqd = check.other_nsqd_at_source.as_ref();
        let other_nsqd = other_nsqd.map(|id| join_host_port(&id.broadcast_address, id.tcp_port));
        let connector = &environment.connector;
        let client = connector
            .connect_beside(&target, || other_nsqd.clone())
            .await?;
        // Before the request, so that a slow response cannot make the connection look older than the process.
        let now = node.now();
        let uptime = environment.uptime(&client, &check.topic).await?;
        if !check.has_restarted(uptime, now) {
            return Ok(false);
        }
        let stats = environment.topic_stats(&client, &check.topic).await?;
        let topic = stats.topic(&check.topic);
        Ok(check.lacks_channel(|channel| topic.is_some_and(|topic| topic.has_channel(channel))))
    }
}
