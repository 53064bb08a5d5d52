//! Delays the traffic to a member, as a network does. It uses threads, because tokio's timers round up to
//! milliseconds.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};

/// Size of one read.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Limit of reads that are in transit in one direction of a connection.
const MAX_QUEUED_READS: usize = 256;

/// Forwards connections to one member, until it is dropped.
#[derive(Debug)]
pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl Relay {
    /// Listens at `address`, and delays the bytes in each direction.
    pub(crate) fn start(address: SocketAddr, member: SocketAddr, delay: Duration) -> Result<Relay> {
        let listener =
            TcpListener::bind(address).map_err(Error::io(format!("listen on {address}")))?;
        let address = listener.local_addr().map_err(Error::io("listen"))?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let relay = Relay {
            address,
            is_stopped: is_stopped.clone(),
        };
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if is_stopped.load(Ordering::Acquire) {
                    return;
                }
                // If the member is down, the client sees its connection close.
                let _ = TcpStream::connect(member).and_then(|server| {
                    forward(client.try_clone()?, server.try_clone()?, delay)?;
                    forward(server, client, delay)
                });
            }
        });
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Release);
        // Wakes the thread that is blocked in `accept`.
        let _ = TcpStream::connect(self.address);
    }
}

/// Forwards one direction. Reading continues while earlier bytes wait, so that their delays do not add up.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, queue) = mpsc::sync_channel(MAX_QUEUED_READS);
    thread::spawn(move || {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in queue {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        // This also stops the thread that reads in the other direction.
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}
