//! Implements the few gRPC calls of etcd that the benchmark needs. etcd's Rust clients require a
//! code generator at build time.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use prost::Message;

use crate::clients::connect;
use crate::error::{Error, Result};

/// The header of a gRPC message: a compression flag and the length.
const FRAME_HEADER_BYTES: usize = 5;

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Clone, PartialEq, Message)]
struct PutResponse {}

/// Linearizable by default.
#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A client of one member. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Client {
    sender: SendRequest<Bytes>,
    authority: String,
    /// The timeout of each call, in gRPC's format.
    timeout: &'static str,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Client> {
        let stream = connect(address).await?;
        let (sender, connection) = h2::client::handshake(stream).await.map_err(h2_error)?;
        // The task exits with the last client, or when the connection breaks, which the calls report.
        tokio::spawn(connection);
        Ok(Client {
            sender,
            authority: address.to_string(),
            timeout: "60S",
        })
    }

    /// Uses the timeout that nsqd has for nsqlookupd.
    pub(crate) fn with_nsqd_timeout(self) -> Client {
        let timeout = "1S";
        Client { timeout, ..self }
    }

    pub(crate) async fn put(&mut self, key: String, value: String) -> Result<()> {
        let request = PutRequest { key, value };
        let PutResponse {} = self.call("etcdserverpb.KV/Put", &request).await?;
        Ok(())
    }

    /// Whether the key exists; linearizable.
    pub(crate) async fn contains_key(&mut self, key: String) -> Result<bool> {
        let request = RangeRequest { key };
        let response: RangeResponse = self.call("etcdserverpb.KV/Range", &request).await?;
        Ok(response.count > 0)
    }

    /// Whether this member is the leader.
    pub(crate) async fn is_leader(&mut self) -> Result<bool> {
        let method = "etcdserverpb.Maintenance/Status";
        let response: StatusResponse = self.call(method, &StatusRequest {}).await?;
        let header = response.header.unwrap_or_default();
        Ok(response.leader == header.member_id)
    }

    async fn call<T: Message + Default>(
        &mut self,
        method: &str,
        message: &impl Message,
    ) -> Result<T> {
        let request = Request::post(format!("http://{}/{method}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", self.timeout)
            .body(())
            .map_err(|error| Error::UnexpectedResponse(error.to_string()))?;
        let mut sender = self.sender.clone().ready().await.map_err(h2_error)?;
        let (response, mut body) = sender.send_request(request, false).map_err(h2_error)?;
        body.send_data(encode_frame(message), true)
            .map_err(h2_error)?;
        let response = response.await.map_err(h2_error)?;
        check_status(response.headers())?;
        let mut body = response.into_body();
        let mut received = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(h2_error)?;
            body.flow_control()
                .release_capacity(data.len())
                .map_err(h2_error)?;
            received.extend_from_slice(&data);
        }
        if let Some(trailers) = body.trailers().await.map_err(h2_error)? {
            check_status(&trailers)?;
        }
        let message = received.get(FRAME_HEADER_BYTES..).unwrap_or_default();
        T::decode(message).map_err(|error| Error::UnexpectedResponse(error.to_string()))
    }
}

/// Encodes a gRPC message.
fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    frame.extend_from_slice(&[0]);
    frame.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // Cannot fail, because the buffer is large enough.
    let _ = message.encode(&mut frame);
    frame.freeze()
}

/// Checks the gRPC status, which is in the trailers, or in the headers if there is no body.
fn check_status(headers: &HeaderMap) -> Result<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(status) => Err(Error::UnexpectedResponse(format!(
            "gRPC status {status}: {}",
            text("grpc-message").unwrap_or_default()
        ))),
    }
}

fn h2_error(error: h2::Error) -> Error {
    Error::UnexpectedResponse(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_prefixed_with_their_length() {
        let request = RangeRequest { key: "ab".into() };
        assert_eq!(&encode_frame(&request)[..], b"\0\0\0\0\x04\x0a\x02ab");
        assert_eq!(&encode_frame(&StatusRequest {})[..], b"\0\0\0\0\0");
    }

    #[test]
    fn the_status_is_an_error_unless_it_is_zero() {
        let headers = |status: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-status", http::HeaderValue::from_static(status));
            headers
        };
        assert!(check_status(&HeaderMap::new()).is_ok());
        assert!(check_status(&headers("0")).is_ok());
        let error = check_status(&headers("14")).unwrap_err();
        assert!(error.to_string().contains("gRPC status 14"), "{error}");
    }
}
