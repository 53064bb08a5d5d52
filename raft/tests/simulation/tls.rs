//! Costs the round trips of the cluster secret and TLS. The real handshakes are random, so a seed could not replay them.

use raftlookupd_raft::{ConnectFuture, Stream, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// With TCP's handshake before and the members' own after them, a connection takes five round trips.
const ROUND_TRIPS: u8 = 3;

#[derive(Debug)]
pub struct SimulatedTls;

impl Transport for SimulatedTls {
    fn connect(&self, mut stream: Box<dyn Stream>, _: &str) -> ConnectFuture {
        Box::pin(async move {
            for round in 0..ROUND_TRIPS {
                stream.write_u8(round).await?;
                stream.read_u8().await?;
            }
            Ok(stream)
        })
    }

    fn accept(&self, mut stream: Box<dyn Stream>) -> ConnectFuture {
        Box::pin(async move {
            for _ in 0..ROUND_TRIPS {
                let round = stream.read_u8().await?;
                stream.write_u8(round).await?;
            }
            Ok(stream)
        })
    }
}
