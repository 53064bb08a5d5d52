//! Implements minimal clients, because they share the machine with the measured programs.

pub(crate) mod etcd;
pub(crate) mod http;
pub(crate) mod v1;
pub(crate) mod v2;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::{TcpSocket, TcpStream};

use crate::error::{Error, Result};

/// Connects with Nagle's algorithm disabled.
async fn connect(address: SocketAddr) -> Result<TcpStream> {
    finish_connecting(address, TcpStream::connect(address)).await
}

/// The same, from a certain address.
async fn connect_from(source: Ipv4Addr, address: SocketAddr) -> Result<TcpStream> {
    let connected = async {
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        socket.connect(address).await
    };
    finish_connecting(address, connected).await
}

async fn finish_connecting(
    address: SocketAddr,
    connected: impl Future<Output = io::Result<TcpStream>>,
) -> Result<TcpStream> {
    let stream = connected
        .await
        .and_then(|stream| stream.set_nodelay(true).map(|()| stream));
    stream.map_err(Error::io(format!("connect to {address}")))
}
