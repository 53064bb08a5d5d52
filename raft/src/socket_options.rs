//! Sets the TCP options of incoming connections, for peers, nsqds and HTTP clients.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, Socket, TcpKeepalive};

/// Detects the machine of a silent client as dead within a minute.
const TCP_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Detects a dead machine while sent data is unacknowledged. Linux sends no keep-alives then, and would give up only
/// after a quarter of an hour.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Switches keep-alives on, and Nagle's algorithm off. A connection whose end must be noticed needs its own call, because
/// under gVisor and macOS, it does not inherit all options from its listener.
pub fn set_incoming_options(socket: &impl AsFd) {
    if let Err(error) = try_set_options(&SockRef::from(socket)) {
        tracing::debug!(%error, "cannot set the options of a socket");
    }
}

fn try_set_options(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    socket.set_tcp_keepalive(&TCP_KEEPALIVE)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_gets_the_options_that_its_listener_lacks() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = Socket::from(listener.accept().unwrap().0);
        set_incoming_options(&socket);
        assert!(socket.keepalive().unwrap() && socket.tcp_nodelay().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 30);
        #[cfg(target_os = "linux")]
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(TCP_USER_TIMEOUT));
    }
}
