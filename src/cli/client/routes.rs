//! Gives the routes of a member their paths, parameters and response types, and says which changes are safe to repeat.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::address::Address;
use super::{ClusterClient, ENDPOINT_CHECK_TIMEOUT, RequestKind, STATUS_TIMEOUT};
use crate::api::{
    ChangedMember, ChannelGap, ChannelGaps, Channels, ClusterHealth, ClusterStatus, Coverage,
    ErrorMessage, Explained, History, IdleNames, Lookup, Members, Names, Nodes, Nsqds, PinnedName,
    PinnedNames, RegisteredNsqd, Topics,
};
use crate::error::{CliError, FailureKind, code};
use crate::http_client::StreamingResponse;

const STATUS_PATH: &str = "/cluster/status";
const HEALTH_PATH: &str = "/cluster/health";
const MEMBERS_PATH: &str = "/cluster/members";

/// The parameter of a read that fails without a quorum.
pub(super) const LINEARIZABLE: (&str, &str) = ("consistency", "linearizable");

const WITH_HIDDEN: (&str, &str) = ("hidden", "true");

type Result<T> = std::result::Result<T, CliError>;

/// A response together with its JSON, so that `--output=json` also prints the fields of newer members.
pub(crate) struct WithJson<T> {
    pub(crate) body: T,
    pub(crate) json: Value,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let body = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(WithJson { body, json })
    }
}

/// A response to `/cluster/health`.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum HealthResponse {
    Report(ClusterHealth),
    /// For example, the member has not finished its start.
    Error(ErrorMessage),
}

/// The cluster.
impl ClusterClient {
    pub(crate) async fn status(&self) -> Result<ClusterStatus> {
        self.get(STATUS_PATH, &[]).await
    }

    pub(crate) async fn status_of(&self, endpoint: &Address) -> Result<ClusterStatus> {
        self.get_from(endpoint, STATUS_PATH, &[]).await
    }

    /// The status of each endpoint that responds, if there are several endpoints.
    pub(crate) async fn statuses(&self) -> BTreeMap<String, ClusterStatus> {
        self.statuses_within(Duration::MAX).await
    }

    /// As [`statuses`](Self::statuses), with a timeout that includes the resolution of names.
    pub(super) async fn statuses_within(
        &self,
        timeout: Duration,
    ) -> BTreeMap<String, ClusterStatus> {
        self.get_from_each_within(&self.endpoints, STATUS_PATH, &[], STATUS_TIMEOUT, timeout)
            .await
    }

    pub(crate) async fn health(&self) -> Result<ClusterHealth> {
        self.get(HEALTH_PATH, &[]).await
    }

    pub(crate) async fn health_of(&self, endpoint: &Address) -> Result<ClusterHealth> {
        self.get_from(endpoint, HEALTH_PATH, &[]).await
    }

    /// What each endpoint says about its health, if there are several endpoints.
    pub(crate) async fn health_of_each(&self) -> BTreeMap<String, HealthResponse> {
        self.get_from_each_within(
            &self.endpoints,
            HEALTH_PATH,
            &[],
            ENDPOINT_CHECK_TIMEOUT,
            Duration::MAX,
        )
        .await
    }

    pub(crate) async fn members(&self) -> Result<WithJson<Members>> {
        self.get(MEMBERS_PATH, &[]).await
    }

    /// See [`get_current_state`](Self::get_current_state).
    pub(crate) async fn current_members(&self) -> Result<Members> {
        self.get_current_state(MEMBERS_PATH, &[]).await
    }

    pub(crate) async fn add_member(
        &self,
        name: &str,
        address: &str,
    ) -> Result<WithJson<ChangedMember>> {
        let params = [("name", name), ("address", address)];
        changed_member(self.post_idempotent("/cluster/add", &params).await?)
    }

    pub(crate) async fn move_member(
        &self,
        name: &str,
        address: &str,
    ) -> Result<WithJson<ChangedMember>> {
        let params = [("name", name), ("address", address)];
        changed_member(self.post_idempotent("/cluster/move", &params).await?)
    }

    pub(crate) async fn remove_member(
        &self,
        name: &str,
        force: bool,
    ) -> Result<WithJson<ChangedMember>> {
        let params = [
            ("name", name),
            ("force", if force { "true" } else { "false" }),
        ];
        changed_member(self.post_idempotent("/cluster/remove", &params).await?)
    }

    pub(crate) async fn transfer_leader(
        &self,
        to: Option<&str>,
    ) -> Result<WithJson<ChangedMember>> {
        let params = to.map(|to| ("to", to));
        changed_member(
            self.post("/cluster/transfer-leader", params.as_slice())
                .await?,
        )
    }
}

/// The registry.
impl ClusterClient {
    pub(crate) async fn lookup(&self, topic: &str) -> Result<WithJson<Lookup>> {
        self.get("/lookup", &[("topic", topic)]).await
    }

    pub(crate) async fn topics(&self) -> Result<WithJson<Topics>> {
        self.get("/topics", &[]).await
    }

    pub(crate) async fn channels(&self, topic: &str) -> Result<WithJson<Channels>> {
        self.get("/channels", &[("topic", topic)]).await
    }

    /// All topics with their channels, except for the pending ones.
    pub(crate) async fn names(&self) -> Result<Names> {
        self.get("/names", &[]).await
    }

    /// How many connected nsqds have each channel.
    pub(crate) async fn coverage(&self) -> Result<Coverage> {
        self.get("/coverage", &[]).await
    }

    pub(crate) async fn nodes(&self) -> Result<WithJson<Nodes>> {
        self.get("/nodes", &[]).await
    }

    pub(crate) async fn listed_nsqds(&self) -> Result<WithJson<Nsqds>> {
        self.get("/nsqds", &[]).await
    }

    /// All nsqds that the registry has, including the hidden ones.
    pub(crate) async fn all_nsqds(&self) -> Result<Vec<RegisteredNsqd>> {
        let all: Nsqds = self.get("/nsqds", &[WITH_HIDDEN]).await?;
        Ok(all.nsqds)
    }

    /// The same, and the lists of the other endpoints that respond in time.
    pub(crate) async fn all_nsqds_with_others(&self) -> Result<(Nsqds, Vec<Nsqds>)> {
        self.get_with_others("/nsqds", &[WITH_HIDDEN]).await
    }

    /// The listed nsqd with this address. Fails without a quorum.
    pub(crate) async fn nsqd(&self, address: &str) -> Result<Option<RegisteredNsqd>> {
        let listed: Nsqds = self
            .get("/nsqds", &[LINEARIZABLE, ("producer", address)])
            .await?;
        // `producer` also matches an nsqd that has this port for HTTP.
        Ok(listed
            .nsqds
            .into_iter()
            .find(|nsqd| nsqd.producer.address() == address))
    }

    pub(crate) async fn explain(
        &self,
        topic: &str,
        producer: Option<&str>,
    ) -> Result<WithJson<Explained>> {
        let mut params = vec![("topic", topic)];
        params.extend(producer.map(|producer| ("producer", producer)));
        self.get("/explain", &params).await
    }

    /// What each endpoint knows about one nsqd of a topic, if there are several endpoints.
    pub(crate) async fn explanations(&self, topic: &str, producer: &str) -> Vec<Explained> {
        let params = [("topic", topic), ("producer", producer)];
        let by_endpoint = self.get_from_each("/explain", &params).await;
        by_endpoint.into_values().collect()
    }

    /// Streams the changes of a topic: from its present state, or after `index`.
    pub(crate) async fn watch(
        &self,
        topic: &str,
        index: Option<&str>,
    ) -> Result<StreamingResponse> {
        let mut params = vec![("topic", topic)];
        params.extend(index.map(|index| ("index", index)));
        self.stream("/watch", &params).await
    }

    /// Starts to download a backup. Only a rejected token is final, because another member may have disk space or a
    /// quorum. `explain` can add the cause to a member's other refusals.
    pub(crate) async fn backup(
        &self,
        allows_stale: bool,
        explain: impl AsyncFn(&Address, CliError) -> CliError,
    ) -> Result<StreamingResponse> {
        let open = async |endpoint: &Address| {
            let url = endpoint.url("/cluster/backup", &[consistency(allows_stale)]);
            let response = self.open_stream(&url).await?;
            match response.content {
                Err(error) if error.kind != FailureKind::AccessDenied => {
                    Err(explain(endpoint, error).await)
                }
                _ => Ok(response),
            }
        };
        self.with_failover(RequestKind::Read, open).await
    }

    pub(crate) async fn events(&self, filters: &[(&str, &str)]) -> Result<WithJson<History>> {
        self.get("/events", filters).await
    }

    pub(crate) async fn idle(&self, retention: Option<&str>) -> Result<WithJson<IdleNames>> {
        let params = retention.map(|retention| ("dry_run", retention));
        self.get("/idle", params.as_slice()).await
    }

    /// All pinned and declared names.
    pub(crate) async fn pins(&self) -> Result<Vec<PinnedName>> {
        let all: PinnedNames = self.get("/pinned", &[]).await?;
        Ok(all.pinned)
    }

    /// The pins right before or after a change. Go on after an error, because a token may allow only the change.
    pub(crate) async fn current_pins(&self) -> Result<PinnedNames> {
        self.get_current_state("/pinned", &[]).await
    }

    /// Fails without a quorum.
    pub(crate) async fn check_quorum(&self) -> Result<()> {
        self.get::<History>("/events", &[("limit", "1"), LINEARIZABLE])
            .await
            .map(drop)
    }

    /// The gaps of all declared channels, or of this topic and channel.
    pub(crate) async fn gaps(&self, only: Option<(&str, &str)>) -> Result<Vec<ChannelGap>> {
        let params = only.map(|(topic, channel)| [("topic", topic), ("channel", channel)]);
        let all: ChannelGaps = self.get("/gaps", params.as_slice().as_flattened()).await?;
        Ok(all.gaps)
    }

    /// Whether the registry has a topic or channel. See [`get_current_state`](Self::get_current_state).
    pub(crate) async fn exists(&self, topic: &str, channel: Option<&str>) -> Result<bool> {
        match self
            .get_current_state::<Lookup>("/lookup", &[("topic", topic)])
            .await
        {
            Ok(found) => {
                Ok(channel.is_none_or(|name| found.channels.iter().any(|one| one == name)))
            }
            Err(error) if error.kind == FailureKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The names that a set declares. Fails without a quorum, because a stale list could suggest that nothing is missing.
    pub(crate) async fn declared_by(&self, set: &str) -> Result<Vec<PinnedName>> {
        let all: PinnedNames = self.get("/pinned", &[("set", set), LINEARIZABLE]).await?;
        Ok(all.pinned)
    }
}

/// The registry of one endpoint, however stale.
impl ClusterClient {
    pub(crate) async fn channels_of(&self, endpoint: &Address, topic: &str) -> Result<Channels> {
        self.get_from(endpoint, "/channels", &[("topic", topic)])
            .await
    }

    pub(crate) async fn nodes_of(&self, endpoint: &Address) -> Result<Nodes> {
        self.get_from(endpoint, "/nodes", &[]).await
    }

    pub(crate) async fn listed_nsqds_of(&self, endpoint: &Address) -> Result<Nsqds> {
        self.get_from(endpoint, "/nsqds", &[]).await
    }

    pub(crate) async fn all_nsqds_of(&self, endpoint: &Address) -> Result<Nsqds> {
        self.get_from(endpoint, "/nsqds", &[WITH_HIDDEN]).await
    }
}

/// The changes of a topic, or of one of its channels.
impl ClusterClient {
    pub(crate) async fn create(&self, topic: &str, channel: Option<&str>) -> Result<()> {
        let path = channel.map_or("/topic/create", |_| "/channel/create");
        self.post_idempotent(path, &name_params(topic, channel))
            .await
            .map(drop)
    }

    /// Fails unless the token may delete such a name. A member checks the token first, and then rejects the request, which
    /// has no name. A proxy may have rules for each path, so this uses the path of the deletion.
    pub(crate) async fn check_may_delete(&self, channel: Option<&str>) -> Result<()> {
        const UNCHECKED: &str = "the token could not be checked, so nothing was changed";
        let Err(error) = self.post_idempotent(deletion_path(channel), &[]).await else {
            return Ok(());
        };
        match error.kind {
            _ if error.reason.contains(code::MISSING_ARG_TOPIC) => Ok(()),
            FailureKind::AccessDenied => Err(error),
            // Its reason would say that a change may have been made.
            FailureKind::OutcomeUnknown => Err(CliError::new(
                FailureKind::Unreachable,
                format!("{UNCHECKED}: the response was lost"),
            )),
            _ => Err(error.context(UNCHECKED)),
        }
    }

    /// The request is not repeated, because it could remove what an nsqd has registered since.
    pub(crate) async fn delete(&self, topic: &str, channel: Option<&str>) -> Result<()> {
        self.post(deletion_path(channel), &name_params(topic, channel))
            .await
            .map(drop)
    }

    pub(crate) async fn pin(&self, topic: &str, channel: Option<&str>) -> Result<()> {
        let path = channel.map_or("/topic/pin", |_| "/channel/pin");
        self.post_idempotent(path, &name_params(topic, channel))
            .await
            .map(drop)
    }

    /// The request is not repeated, because a second unpin would find nothing to do.
    pub(crate) async fn unpin(&self, topic: &str, channel: Option<&str>) -> Result<()> {
        let path = channel.map_or("/topic/unpin", |_| "/channel/unpin");
        self.post(path, &name_params(topic, channel))
            .await
            .map(drop)
    }

    pub(crate) async fn declare(
        &self,
        set: &str,
        topic: &str,
        channel: Option<&str>,
    ) -> Result<()> {
        let params = [vec![("set", set)], name_params(topic, channel)].concat();
        self.post_idempotent("/declare", &params).await.map(drop)
    }

    pub(crate) async fn withdraw(
        &self,
        set: &str,
        topic: &str,
        channel: Option<&str>,
    ) -> Result<()> {
        let params = [vec![("set", set)], name_params(topic, channel)].concat();
        self.post_idempotent("/withdraw", &params).await.map(drop)
    }

    /// Hides an nsqd from the new consumers of a topic.
    pub(crate) async fn tombstone(
        &self,
        topic: &str,
        broadcast_address: &str,
        http_port: i64,
    ) -> Result<()> {
        // nsqlookupd's form: no brackets around an IPv6 address.
        let node = format!("{broadcast_address}:{http_port}");
        let params = [("topic", topic), ("node", &node)];
        self.post_idempotent("/topic/tombstone", &params)
            .await
            .map(drop)
    }
}

fn deletion_path(channel: Option<&str>) -> &'static str {
    channel.map_or("/topic/delete", |_| "/channel/delete")
}

fn name_params<'a>(topic: &'a str, channel: Option<&'a str>) -> Vec<(&'static str, &'a str)> {
    let mut params = vec![("topic", topic)];
    params.extend(channel.map(|channel| ("channel", channel)));
    params
}

/// nsqlookupd ignores this parameter. Without it, a member that has no quorum returns a stale response.
pub(super) fn consistency(allows_stale: bool) -> (&'static str, &'static str) {
    if allows_stale {
        ("consistency", "stale")
    } else {
        LINEARIZABLE
    }
}

fn changed_member(response: Value) -> Result<WithJson<ChangedMember>> {
    WithJson::deserialize(response).map_err(|error| {
        CliError::other(format!(
            "the change was accepted, but its response is invalid: {error}"
        ))
    })
}
