//! Finds the nsqds that have restarted while no member ran.
//!
//! No member has seen such an nsqd stop, and it may connect only after 15 seconds. If it has lost its disk, a consumer that is
//! sent there meanwhile takes the waiting messages from the other channels. So if no other member has kept running, a starting
//! member asks its own inherited nsqds for their uptime, before it serves its registry. It does not ask what they have kept,
//! because large or busy nsqds would use up the time. `rules` decides, and this file sends the requests.

mod rules;

use std::future::ready;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftlookupd_raft::storage::registry::db::RegistrationDb;
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};
use tokio::time::timeout;

use super::environment::Environment;
use super::{Target, Visits};
use crate::net::address::join_host_port;
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::identity::ExpectedProcess;
use rules::Check;

/// How long all checks together may delay the first lookups.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// No topic has this name, so statistics that are limited to it have little more than the uptime.
const NO_TOPIC: &str = "#";

/// The registry of a starting member. [`Environment`] has it only once it is served.
pub(crate) trait StartingRegistry: Sync {
    /// Runs a short query.
    fn read<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> T;

    /// This member's id.
    fn member(&self) -> MemberId;

    /// The cluster's time.
    fn now(&self) -> UnixMillis;
}

impl<E: Environment> Visits<E> {
    /// Unlists this member's restarted nsqds. Call it before the registry is served: until then there are no other visits,
    /// so the checks can use the files of all `max_visits`.
    pub(crate) async fn unlist_restarted_nsqds(
        &self,
        registry: &impl StartingRegistry,
        max_visits: usize,
    ) {
        let member = registry.member();
        let nsqds = registry.read(|db| db.attached_producers(member));
        let mut remaining = nsqds.len();
        let check = |id: ProducerId| async move {
            let nsqd = join_host_port(&id.broadcast_address, id.tcp_port);
            match self.unlist_if_restarted(registry, id).await {
                Ok(true) => tracing::info!(
                    nsqd,
                    "an nsqd has restarted, so it is listed only once it connects"
                ),
                Ok(false) => {}
                Err(error) => tracing::debug!(nsqd, %error, "could not ask an nsqd for its uptime"),
            }
        };
        let checks = stream::iter(nsqds).map(check).buffer_unordered(max_visits);
        let counted = checks.for_each(|()| {
            remaining -= 1;
            ready(())
        });
        if timeout(CHECK_TIMEOUT, counted).await.is_err() {
            tracing::warn!(
                nsqds = remaining,
                "some nsqds were not asked in time, or have not responded, so they stay listed even if they have restarted"
            );
        }
    }

    /// Returns whether the nsqd has restarted.
    async fn unlist_if_restarted(
        &self,
        registry: &impl StartingRegistry,
        id: ProducerId,
    ) -> Result<bool, NsqdError> {
        let (environment, member) = (&self.environment, registry.member());
        // The repair deals with an nsqd that has connected.
        if environment.read_owner(|owner, _| owner.has_session(&id)) {
            return Ok(false);
        }
        let Some(check) = registry.read(|db| Check::plan(member, id, db)) else {
            return Ok(false);
        };
        let nsqd = &check.nsqd;
        let target = Target::new(&nsqd.id, &nsqd.info, &nsqd.remote_address, None)
            .expecting(ExpectedProcess::Any);
        let client = environment
            .connect_beside(&target, check.other_nsqd_at_source.as_ref())
            .await?;
        // Before the request, so that a slow response cannot make the connection look older than the process.
        let now = registry.now();
        let has_restarted = check.has_restarted(environment.uptime(&client, NO_TOPIC).await?, now);
        if has_restarted {
            environment.unlist_restarted(nsqd.id.clone(), check.last_connected_at, registry.now());
        }
        Ok(has_restarted)
    }
}
