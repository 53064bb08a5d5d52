//! Implements minimal clients, because they share the machine with the measured programs.

pub(crate) mod etcd;
pub(crate) mod http;
pub(crate) mod v1;
pub(crate) mod v2;

use std::net::SocketAddr;

use tokio::net::TcpStream;

use crate::error::{Error, Result};

/// Connects with Nagle's algorithm disabled.
async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let connected = async {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    };
    let what = format!("connect to {address}");
    connected.await.map_err(Error::io(what))
}
