//! Runs the servers and tasks of a member, and notices when one of them ends.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::Tasks;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::listeners::{HttpListeners, local_address};
use super::panics::PanicMonitor;
use crate::error::{Error, Result};
use crate::http;
use crate::http::AppState;
use crate::http::HttpSockets;
use crate::net::listen;
use crate::nsqd::{TcpState, connection};

/// The parts of a member that run in the background. The member stops if one of them ends.
pub(super) struct Supervisor {
    pub(super) servers: Servers,
    pub(super) tasks: Tasks,
    pub(super) panics: PanicMonitor,
}

impl Supervisor {
    /// Waits for `work`, or fails as soon as a part does.
    pub(super) async fn supervise<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let reason = tokio::select! {
            // A panic explains more than the failures that follow from it.
            biased;
            panic = self.panics.wait_for_fatal() => panic,
            done = work => return done,
            failure = self.tasks.wait_for_failure() => failure,
            server = self.servers.wait_for_exit() => format!("{server} ended"),
        };
        Err(Error::Bug(reason))
    }
}

/// How long to wait for connections to close. Only clients that do not read need this long.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);

/// The tasks that serve V1 and HTTP, and the guard that stops them when it is dropped.
pub(super) struct Servers {
    addresses: Vec<(&'static str, SocketAddr)>,
    stop_guard: DropGuard,
    tcp: JoinHandle<()>,
    http: JoinHandle<()>,
}

impl Servers {
    pub(super) fn start(
        tcp: TcpListener,
        tcp_state: TcpState,
        http: HttpListeners,
        app_state: AppState,
    ) -> Result<Servers> {
        let stop = CancellationToken::new();
        let listeners = [
            ("TCP", Some(&tcp)),
            ("HTTP", http.plain.as_ref()),
            ("HTTPS", http.tls.as_ref()),
        ];
        let mut addresses = Vec::new();
        for (name, listener) in listeners {
            if let Some(listener) = listener {
                addresses.push((name, local_address(listener)?));
            }
        }
        for (name, address) in &addresses {
            tracing::info!("{name}: listening on {address}");
        }
        let (tcp_state, app_state) = (Arc::new(tcp_state), Arc::new(app_state));
        let tcp = listen::into_tokio(tcp)?;
        let http = HttpSockets {
            plain: http.plain.map(listen::into_tokio).transpose()?,
            tls: match (http.tls, &tcp_state.tls) {
                (Some(listener), Some(tls)) => Some((listen::into_tokio(listener)?, tls.clone())),
                _ => None,
            },
        };
        let tcp = connection::accept_nsqds(tcp, tcp_state, stop.clone());
        let http = http::serve(http, app_state, stop.clone());
        Ok(Servers {
            addresses,
            stop_guard: stop.drop_guard(),
            tcp: tokio::spawn(tcp),
            http: tokio::spawn(http),
        })
    }

    /// Resolves when one of the servers ends by itself, which is a bug.
    async fn wait_for_exit(&mut self) -> &'static str {
        tokio::select! {
            _ = &mut self.tcp => "the V1 server",
            _ = &mut self.http => "the HTTP server",
        }
    }

    /// Stops both servers, and closes their connections.
    pub(super) async fn stop(self) {
        for (name, address) in self.addresses {
            tracing::info!("{name}: closing {address}");
        }
        drop(self.stop_guard);
        let both = async {
            for task in [self.tcp, self.http] {
                // A task that `wait_for_exit` has polled to completion must not be polled again.
                if !task.is_finished() {
                    let _ = task.await;
                }
            }
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, both).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
    }
}
