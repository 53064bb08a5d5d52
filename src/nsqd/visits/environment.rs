//! Declares what the visits need of the rest of the member, so that the tests can simulate all of it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::MemberStatus;
use raftlookupd_raft::storage::registry::close::Close;
use raftlookupd_raft::storage::registry::db::{RegistrationDb, SharedRegistrationKey};
use raftlookupd_raft::storage::registry::values::{MemberId, ProducerId, UnixMillis};

use super::scheduler::{PauseNote, Target};
use crate::nsqd::client::NsqdError;
use crate::nsqd::client::channels::TopicRequests;
use crate::nsqd::client::lookupds::LookupdRequests;
use crate::nsqd::client::stats::NsqdStats;
use crate::nsqd::owner::{Owner, SessionId};

/// The owner, the registry, the data path and the nsqds.
pub(crate) trait Environment: Send + Sync + 'static {
    /// A connection to an nsqd.
    type Client: TopicRequests + LookupdRequests;

    /// Runs a short query on the owner and, if it has loaded, the registry.
    fn read_owner<T>(&self, query: impl FnOnce(&Owner, Option<&RegistrationDb>) -> T) -> T;

    /// Runs a short query on the registry; `None` if that has not loaded.
    fn read_registry<T>(&self, query: impl FnOnce(&RegistrationDb) -> T) -> Option<T>;

    /// Whether the registry has been current at any time since this member's start.
    fn is_caught_up(&self) -> bool;

    /// This member's id and the cluster's time; `None` if the registry has not loaded.
    fn member_and_time(&self) -> Option<(MemberId, UnixMillis)>;

    /// All members, this one included; none if the registry has not loaded.
    fn members(&self) -> Vec<MemberStatus>;

    /// See [`Owner::withhold`].
    fn withhold(&self, session: SessionId, topic: &str);

    /// See [`Owner::serve_withheld`].
    fn serve_withheld(&self, session: SessionId, topic: &Arc<str>) -> bool;

    /// See [`Owner::stop_withholding`].
    fn stop_withholding(&self, session: SessionId, topic: &str);

    /// See [`Owner::take_channels_to_check`].
    fn take_channels_to_check(&self, session: SessionId) -> Vec<SharedRegistrationKey>;

    /// See [`Owner::confirm_deletion`].
    fn confirm_deletion(&self, session: SessionId, name: SharedRegistrationKey);

    /// See [`Owner::unlist_restarted`].
    fn unlist_restarted(&self, id: ProducerId, connected_at: UnixMillis, now: UnixMillis);

    /// See [`Owner::set_adopts`].
    fn set_adopts(&self, adopts: bool);

    /// See [`Owner::set_adopter_close`].
    fn set_adopter_close(&self, id: &ProducerId, close: Close);

    /// Waits until this member's registry includes everything that was committed before the call. Returns `false` if no
    /// quorum has confirmed that in time.
    fn confirm_registry(&self, timeout: Duration) -> impl Future<Output = bool> + Send;

    /// Replaces the stored notes.
    fn save_pauses(&self, notes: Vec<PauseNote>)
    -> impl Future<Output = Result<(), String>> + Send;

    /// Connects to an nsqd, and verifies that it is the one that has registered.
    fn connect(
        &self,
        target: &Target,
    ) -> impl Future<Output = Result<Self::Client, NsqdError>> + Send;

    /// The same at a starting member, which is told of another nsqd with that source address and HTTP port.
    fn connect_beside(
        &self,
        target: &Target,
        other_nsqd: Option<&ProducerId>,
    ) -> impl Future<Output = Result<Self::Client, NsqdError>> + Send;

    /// The address at which the nsqd has responded.
    fn ip_of(&self, client: &Self::Client) -> IpAddr;

    /// See [`NsqdClient::start_time`](crate::nsqd::client::NsqdClient::start_time).
    fn start_time(&self, client: &Self::Client) -> Option<i64>;

    /// The addresses of a host; none if that fails.
    fn resolve(&self, host: &str) -> impl Future<Output = Vec<IpAddr>> + Send;

    /// See [`NsqdClient::uptime`](crate::nsqd::client::NsqdClient::uptime).
    fn uptime(
        &self,
        client: &Self::Client,
        topic: &str,
    ) -> impl Future<Output = Result<Option<Duration>, NsqdError>> + Send;

    /// The nsqd's statistics of one topic.
    fn stats(
        &self,
        client: &Self::Client,
        topic: &str,
    ) -> impl Future<Output = Result<NsqdStats, NsqdError>> + Send;
}
