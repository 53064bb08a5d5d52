//! Implements the part of nsqd's V2 protocol that publishes messages and subscribes to channels.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::clients::connect;
use crate::error::{Error, Result};

/// nsqd's frame with the response `OK`: the size, the type and the text.
const OK_FRAME: [u8; 10] = *b"\0\0\0\x06\0\0\0\0OK";

/// A connection to an nsqd. It does not expect heartbeats, so it is only good for commands in its first 30 seconds.
#[derive(Debug)]
pub(crate) struct Client(TcpStream);

impl Client {
    pub(crate) async fn connect(nsqd: SocketAddr) -> Result<Client> {
        let mut stream = connect(nsqd).await?;
        stream
            .write_all(b"  V2")
            .await
            .map_err(Error::io("send the protocol version"))?;
        Ok(Client(stream))
    }

    /// Connects a consumer, which creates its channel, but never takes a message.
    pub(crate) async fn subscribe(nsqd: SocketAddr, topic: &str, channel: &str) -> Result<Client> {
        let mut client = Client::connect(nsqd).await?;
        client.command(&format!("SUB {topic} {channel}\n")).await?;
        Ok(client)
    }

    /// Publishes a message of one byte.
    pub(crate) async fn publish(&mut self, topic: &str) -> Result<()> {
        self.command(&format!("PUB {topic}\n\0\0\0\x01m")).await
    }

    async fn command(&mut self, command: &str) -> Result<()> {
        let sent = self.0.write_all(command.as_bytes()).await;
        sent.map_err(Error::io("send a command"))?;
        let mut response = [0; OK_FRAME.len()];
        let read = self.0.read_exact(&mut response).await;
        read.map_err(Error::io("read a response"))?;
        if response != OK_FRAME {
            return Err(Error::UnexpectedResponse(
                response.escape_ascii().to_string(),
            ));
        }
        Ok(())
    }
}
