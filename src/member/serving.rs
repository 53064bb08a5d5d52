//! Binds the interfaces of a member, before it changes anything on disk, and serves V1 and HTTP until told to stop.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::http::Listening;
use crate::http::context::Context;
use crate::member::data_path::{DataPath, explain};
use crate::nsqd::{TcpInterface, connection};
use crate::{http, listen};

/// How long to wait for connections to close. Only clients that do not read need this long.
const DRAIN: Duration = Duration::from_millis(400);

/// The tasks that serve V1 and HTTP, and the switch that stops them.
pub(super) struct Serving {
    addresses: Vec<(&'static str, SocketAddr)>,
    closing: watch::Sender<bool>,
    tcp: JoinHandle<()>,
    http: JoinHandle<()>,
}

impl Serving {
    pub(super) fn start(
        tcp: (TcpListener, TcpInterface),
        http: (HttpListeners, Context),
    ) -> Result<Serving> {
        let (closing, closed) = watch::channel(false);
        let listeners = [
            ("TCP", Some(&tcp.0)),
            ("HTTP", http.0.plain.as_ref()),
            ("HTTPS", http.0.tls.as_ref()),
        ];
        let listeners = listeners.into_iter();
        let addresses = listeners.filter_map(|(what, listener)| Some((what, address(listener?))));
        let addresses = addresses.map(|(what, address)| Ok((what, address?)));
        let addresses: Vec<(&str, SocketAddr)> = addresses.collect::<Result<_>>()?;
        for (what, address) in &addresses {
            tracing::info!("{what}: listening on {address}");
        }
        let (interface, context) = (Arc::new(tcp.1), Arc::new(http.1));
        let tcp = listen::into_tokio(tcp.0)?;
        let http = Listening {
            plain: http.0.plain.map(listen::into_tokio).transpose()?,
            tls: match (http.0.tls, &interface.tls) {
                (Some(listener), Some(tls)) => Some((listen::into_tokio(listener)?, tls.clone())),
                _ => None,
            },
        };
        let tcp = connection::accept_nsqds(tcp, interface, closed.clone());
        let http = http::serve(http, context, closed);
        Ok(Serving {
            addresses,
            closing,
            tcp: tokio::spawn(tcp),
            http: tokio::spawn(http),
        })
    }

    /// Resolves when one of the servers ends by itself, which is a bug.
    pub(super) async fn ended(&mut self) -> &'static str {
        tokio::select! {
            _ = &mut self.tcp => "the V1 server",
            _ = &mut self.http => "the HTTP server",
        }
    }

    /// Stops both servers, and closes their connections.
    pub(super) async fn stop(self) {
        for (what, address) in self.addresses {
            tracing::info!("{what}: closing {address}");
        }
        self.closing.send_replace(true);
        let both = async {
            for task in [self.tcp, self.http] {
                // A task that `ended` has polled to completion must not be polled again.
                if !task.is_finished() {
                    let _ = task.await;
                }
            }
        };
        if tokio::time::timeout(DRAIN, both).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
    }
}

/// The listeners of a member.
pub(super) struct Listeners {
    pub(super) tcp: TcpListener,
    /// Plain HTTP, HTTPS or both.
    pub(super) http: HttpListeners,
    /// `None` for a cluster of one without `--peer-address`. Several nsqlookupds can share a host,
    /// so their replacements must not all use the same additional port.
    pub(super) peers: Option<TcpListener>,
    pub(super) data_path: DataPath,
}

/// The listeners of the HTTP interface, of which there is at least one.
pub(super) struct HttpListeners {
    pub(super) plain: Option<TcpListener>,
    pub(super) tls: Option<TcpListener>,
}

impl HttpListeners {
    /// The port that the answer to IDENTIFY reports.
    pub(super) fn port(&self) -> Result<u16> {
        let listener = self.plain.as_ref().or(self.tls.as_ref());
        listener.map_or(Ok(0), |listener| Ok(address(listener)?.port()))
    }
}

/// Default address for the peer interface.
const PEERS: &str = "0.0.0.0:4162";

impl Listeners {
    pub(super) fn bind(config: &Config) -> Result<Listeners> {
        let bind = |address: Option<&str>| address.map(listen::bind).transpose();
        let tcp = listen::bind(&config.tcp_address)?;
        let http = HttpListeners {
            plain: bind(config.http_address())?,
            tls: bind(config.https_address())?,
        };
        let data_path = DataPath::choose(config, address(&tcp)?.port());
        let is_alone = || {
            let alone = raftlookupd_raft::is_alone(&data_path.first);
            alone.map_err(|error| explain(Error::Start(error), &data_path.first))
        };
        let peers = match (&config.peer_address, &config.initial_cluster) {
            (Some(address), _) => Some(listen::bind(address)?),
            (None, None) if is_alone()? => None,
            (None, _) => Some(listen::bind(PEERS)?),
        };
        Ok(Listeners {
            tcp,
            http,
            peers,
            data_path,
        })
    }
}

/// Returns the actual address of a listener, whose port may have been chosen by the system.
pub(super) fn address(listener: &TcpListener) -> Result<SocketAddr> {
    listener.local_addr().map_err(|source| Error::System {
        action: "ask for the address of a listener",
        source,
    })
}
