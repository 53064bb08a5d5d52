//! Audits administrative changes: logs one line for each, with its requester and result. Successful changes also appear
//! in the registry's history.

use std::fmt;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::storage::event::Event;
use raftlookupd_raft::storage::registry::values;

use crate::auth::Principal;
use crate::http::connection::client::ClientSocket;
use crate::http::error::HttpError;

/// How long a change waits for its history entry, if the entry cannot be written afterwards.
const HISTORY_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The sender of a request: its address and, if there was one, its token.
#[derive(Debug, Clone)]
pub(super) struct Requester {
    address: String,
    principal: Principal,
}

impl<S: Sync> FromRequestParts<S> for Requester {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpError> {
        let client = ClientSocket::from_request_parts(parts, state).await?;
        let principal = parts.extensions.get::<Principal>();
        Ok(Requester {
            address: client.remote().to_string(),
            principal: principal.cloned().unwrap_or_default(),
        })
    }
}

impl Requester {
    /// The requester as the history stores it.
    pub(super) fn to_stored(&self) -> values::Requester {
        values::Requester {
            address: self.address.clone(),
            token: self.principal.name().map(Into::into),
        }
    }

    /// Logs a change with its result.
    pub(super) fn log<T>(&self, change: impl fmt::Display, result: &Result<T, HttpError>) {
        let result = match result {
            Ok(_) => "ok".into(),
            Err(error) => {
                let (_, message) = error.status_and_message();
                message
            }
        };
        let (by, remote) = (&self.principal, &self.address);
        tracing::info!(%change, %by, remote, result, "change requested over HTTP");
    }

    /// Adds a change to the history that the registry does not record by itself. The change has happened already, so
    /// nobody waits for the entry.
    pub(super) fn record(&self, node: &NodeHandle, change: impl fmt::Display) {
        let change = change.to_string();
        if let Err(error) =
            node.submit_detached(Event::AdminAction { change }, Some(self.to_stored()))
        {
            tracing::debug!(%error, "a change could not be recorded in the history");
        }
    }

    /// Adds a change to the history before it happens, because this member may be unable to write afterwards.
    pub(super) async fn record_before(&self, node: &NodeHandle, change: impl fmt::Display) {
        let change = change.to_string();
        let written = node.write(
            Event::AdminAction { change },
            Some(self.to_stored()),
            HISTORY_WRITE_TIMEOUT,
        );
        if let Err(error) = written.await {
            tracing::debug!(%error, "a change could not be recorded in the history");
        }
    }
}
