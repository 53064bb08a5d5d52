//! Imitates the HTTP interface of nsqd 1.3.0, for fleets that commands and members visit.

use std::convert::Infallible;
use std::future::{pending, ready};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::workers::channel_name;
use crate::error::{Error, Result};

/// The number of nsqds in a fleet that never respond to HTTP requests.
pub(super) const HANGING_NSQDS: usize = 10;

/// The last nsqds of a fleet hang, which is the worst case for a command that visits them in order.
pub(super) fn is_hanging(number: usize, nsqds: usize) -> bool {
    number + HANGING_NSQDS >= nsqds
}

/// The HTTP server of an nsqd that announces 127.0.0.1.
pub(super) struct HttpServer {
    listener: TcpListener,
    pub(super) port: u16,
    /// The announced TCP port, which only identifies the nsqd. Nothing listens there.
    tcp_port: u16,
}

impl HttpServer {
    pub(super) async fn bind(tcp_port: u16) -> Result<HttpServer> {
        let listener = TcpListener::bind("127.0.0.1:0")
            .await
            .map_err(Error::io("listen"))?;
        let port = listener.local_addr().map_err(Error::io("listen"))?.port();
        Ok(HttpServer {
            listener,
            port,
            tcp_port,
        })
    }

    /// Keeps the port open, so that clients can connect, but get no response.
    pub(super) async fn hang(self) {
        pending::<()>().await;
    }

    /// Serves the requests that identify the nsqd, and gets the bodies of all other responses from `respond`.
    pub(super) async fn serve(
        self,
        respond: impl Fn(&Request<Incoming>) -> Bytes + Clone + Send + 'static,
    ) {
        let tcp_port = self.tcp_port;
        let service = service_fn(move |request: Request<Incoming>| {
            let body = match request.uri().path() {
                "/info" => info_body(tcp_port),
                "/config/broadcast_tcp_port" => tcp_port.to_string().into(),
                _ => respond(&request),
            };
            ready(Ok::<_, Infallible>(Response::new(Full::new(body))))
        });
        while let Ok((stream, _)) = self.listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()),
            );
        }
    }
}

fn info_body(tcp_port: u16) -> Bytes {
    let info = json!({"version": "1.3.0", "broadcast_address": "127.0.0.1", "tcp_port": tcp_port});
    info.to_string().into()
}

/// The response to /stats for one topic, which has the channels with these numbers.
pub(super) fn stats_body(topic: &str, channels: impl Iterator<Item = usize>) -> Bytes {
    let channel = |number| {
        json!({
            "channel_name": channel_name(number), "depth": 10, "backend_depth": 0, "in_flight_count": 1,
            "deferred_count": 0, "message_count": 1000, "requeue_count": 0, "timeout_count": 0, "client_count": 1,
            "clients": null, "paused": false, "e2e_processing_latency": {"count": 0, "percentiles": null},
        })
    };
    let channels: Value = channels.map(channel).collect();
    let topic = json!({"topic_name": topic, "depth": 0, "paused": false, "channels": channels});
    json!({"topics": [topic]}).to_string().into()
}
