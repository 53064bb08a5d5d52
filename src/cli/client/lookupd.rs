//! Reads a whole registry from an nsqlookupd, or from any member of a cluster that responds.

use std::rc::Rc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::api::{Channels, Names, Nodes, Topics};
use crate::cli::client::address::Address;
use crate::cli::client::credentials::TlsArgs;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::client::routes::consistency;
use crate::cli::client::token::Token;
use crate::cli::client::{ClusterClient, MAX_RESPONSE_BYTES};
use crate::error::{CliError, FailureKind};

/// Timeout for one response, including its body. /nodes of a large nsqlookupd is slow.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Size limit of one topic's list of channels: enough for more than 100,000 channels.
const MAX_CHANNEL_LIST_BYTES: usize = 8 << 20;

/// The error of a source that has no quorum.
const STALE_ADVICE: &str =
    "this member has no quorum, so its responses may be stale; use --stale to accept them";

/// The role of a registry in a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Only read. `stale` also accepts responses that no quorum has confirmed.
    Source { stale: bool },
    /// The cluster. Only linearizable reads decide what is missing there.
    Target,
}

/// A client of one registry. Requests are retried, so ping it first to report a wrong address immediately.
#[derive(Clone)]
pub(crate) struct LookupdClient {
    role: Role,
    /// Its addresses, for errors.
    name: Rc<str>,
    /// Sends requests without retries.
    pub(crate) client: Rc<ClusterClient>,
}

impl LookupdClient {
    pub(crate) fn new(
        role: Role,
        addresses: Vec<Address>,
        tls_args: &TlsArgs,
        token: Option<Token>,
    ) -> Result<LookupdClient, CliError> {
        let names: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let client = ClusterClient::new(addresses, tls_args, token)?;
        Ok(LookupdClient {
            role,
            name: names.join(",").into(),
            client: Rc::new(client.with_timeout(RESPONSE_TIMEOUT)),
        })
    }

    pub(crate) async fn nodes(&self) -> Result<Nodes, CliError> {
        self.get("/nodes", &[], MAX_RESPONSE_BYTES).await
    }

    /// All topics with their channels, in one request. Returns `None` if they have to be read topic by topic: an
    /// nsqlookupd lacks the route, a proxy may refuse it, and it omits the pending names that a stale read includes.
    pub(crate) async fn names(&self) -> Option<Names> {
        if self.allows_stale() {
            return None;
        }
        self.client.get("/names", &[consistency(false)]).await.ok()
    }

    fn allows_stale(&self) -> bool {
        self.role == Role::Source { stale: true }
    }

    pub(crate) async fn topics(&self) -> Result<Topics, CliError> {
        self.get("/topics", &[], MAX_RESPONSE_BYTES).await
    }

    pub(crate) async fn channels(&self, topic: &str) -> Result<Channels, CliError> {
        self.get("/channels", &[("topic", topic)], MAX_CHANNEL_LIST_BYTES)
            .await
    }

    /// Sends a GET request. A read from a cluster is linearizable, unless stale responses are allowed.
    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        params: &[(&str, &str)],
        max_bytes: usize,
    ) -> Result<T, CliError> {
        let params = [params, &[consistency(self.allows_stale())]].concat();
        let read = async || self.client.get_as(path, &params, max_bytes).await;
        retry(RETRY_TIMEOUT, read)
            .await
            .map_err(|error| match (self.role, error.kind) {
                (Role::Source { .. }, FailureKind::NoQuorum) => {
                    CliError::other(STALE_ADVICE).context(&self.name)
                }
                // These errors already name the endpoint.
                (
                    _,
                    FailureKind::Unreachable | FailureKind::WrongServer | FailureKind::TooLarge,
                ) => error,
                _ => error.context(&self.name),
            })
    }
}
