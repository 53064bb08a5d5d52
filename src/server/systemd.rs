//! Reports the member's state to systemd, for units of `Type=notify`. Podman and others use the
//! same protocol: datagrams of `NAME=value` lines to the socket in `NOTIFY_SOCKET`.

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram as StdUnixDatagram};
use std::time::Duration;

use tokio::net::UnixDatagram;

/// A member that has not loaded after this time is reported as ready anyway. It may be waiting for members that are
/// started only after this one, and loading a damaged registry must not end in a start timeout.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a service manager that does not read its socket can delay the exit.
const STOP_NOTIFY_TIMEOUT: Duration = Duration::from_millis(100);

const STATUS_SERVING: &str = "STATUS=serving";

const STATUS_WAITING: &str = "STATUS=loading, or waiting for the other members; see the log";

/// The connection to the service manager, if there is one.
pub(crate) struct SystemdNotifier {
    socket: Option<UnixDatagram>,
    /// The interval between keep-alives, if the manager expects them.
    watchdog_interval: Option<Duration>,
}

impl SystemdNotifier {
    /// Connects to the socket named in the environment. Must be called within a Tokio runtime.
    pub(crate) fn from_environment() -> Self {
        let variable = |name| std::env::var(name).ok();
        let socket = std::env::var_os("NOTIFY_SOCKET");
        SystemdNotifier {
            socket: socket.and_then(|path| connect(&path)),
            watchdog_interval: watchdog_interval(
                variable("WATCHDOG_USEC").as_deref(),
                variable("WATCHDOG_PID").as_deref(),
                std::process::id(),
            ),
        }
    }

    /// Reports the start once `loaded` resolves, and sends keep-alives. Each is preceded by
    /// `check`, which blocks if the member hangs, so that the manager restarts it.
    pub(crate) async fn run(&self, loaded: impl Future<Output = ()>, check: impl Fn()) {
        tokio::join!(self.report_start(loaded), self.run_watchdog(check));
    }

    async fn report_start(&self, loaded: impl Future<Output = ()>) {
        let mut loaded = std::pin::pin!(loaded);
        if tokio::time::timeout(READY_TIMEOUT, &mut loaded)
            .await
            .is_ok()
        {
            return self.send(&format!("READY=1\n{STATUS_SERVING}")).await;
        }
        self.send(&format!("READY=1\n{STATUS_WAITING}")).await;
        loaded.await;
        self.send(STATUS_SERVING).await;
    }

    async fn run_watchdog(&self, check: impl Fn()) {
        let Some(interval) = self.watchdog_interval else {
            return;
        };
        loop {
            check();
            self.send("WATCHDOG=1").await;
            tokio::time::sleep(interval).await;
        }
    }

    /// Reports that the member is stopping.
    pub(crate) async fn notify_stopping(&self) {
        let sent = self.send("STOPPING=1\nSTATUS=stopping");
        if tokio::time::timeout(STOP_NOTIFY_TIMEOUT, sent)
            .await
            .is_err()
        {
            tracing::warn!("the service manager does not read the messages to NOTIFY_SOCKET");
        }
    }

    async fn send(&self, message: &str) {
        let Some(socket) = &self.socket else { return };
        if let Err(error) = socket.send(message.as_bytes()).await {
            tracing::warn!(%error, "cannot report to the service manager");
        }
    }
}

fn connect(name: &OsStr) -> Option<UnixDatagram> {
    let connected = socket_address(name).and_then(|address| {
        let socket = StdUnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        socket.set_nonblocking(true)?;
        UnixDatagram::from_std(socket)
    });
    let unusable =
        |error| tracing::warn!(socket = %name.display(), %error, "cannot use NOTIFY_SOCKET");
    connected.map_err(unusable).ok()
}

/// A name that begins with `@` is abstract: it is not in the file system.
fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(name),
    }
}

/// Returns the interval between keep-alives: half of the watchdog's timeout. Returns `None` if no watchdog watches this
/// process.
fn watchdog_interval(
    microseconds: Option<&str>,
    watchdog_pid: Option<&str>,
    own_pid: u32,
) -> Option<Duration> {
    if watchdog_pid.is_some_and(|watchdog_pid| watchdog_pid.parse() != Ok(own_pid)) {
        return None;
    }
    let timeout = microseconds?.parse().ok().filter(|timeout| *timeout > 0)?;
    Some(Duration::from_micros(timeout) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_interval_applies_only_to_the_watched_process() {
        let half = Some(Duration::from_secs(15));
        for (microseconds, watchdog_pid, expected) in [
            (Some("30000000"), None, half),
            (Some("30000000"), Some("7"), half),
            // A child of the watched process has inherited the variables.
            (Some("30000000"), Some("6"), None),
            (Some("0"), None, None),
            (Some("soon"), None, None),
            (None, Some("7"), None),
        ] {
            let interval = watchdog_interval(microseconds, watchdog_pid, 7);
            assert_eq!(interval, expected, "{microseconds:?} {watchdog_pid:?}");
        }
    }

    /// Returns the first messages of a member that loads after this time.
    async fn messages<const COUNT: usize>(load_time: Duration) -> [String; COUNT] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let inbox = UnixDatagram::bind(&path).unwrap();
        let notifier = SystemdNotifier {
            socket: connect(path.as_os_str()),
            watchdog_interval: Some(Duration::from_secs(60)),
        };
        let messages = async {
            let mut messages = [const { String::new() }; COUNT];
            for message in &mut messages {
                let mut bytes = [0; 256];
                let length = inbox.recv(&mut bytes).await.unwrap();
                *message = String::from_utf8(bytes[..length].to_vec()).unwrap();
            }
            messages
        };
        tokio::select! {
            () = notifier.run(tokio::time::sleep(load_time), || ()) => panic!("it ended"),
            messages = messages => messages,
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_socket_can_have_an_abstract_name() {
        let name = format!("raftlookupd-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let inbox = StdUnixDatagram::bind_addr(&address).unwrap();
        let socket = connect(OsStr::new(&format!("@{name}"))).unwrap();
        socket.send(b"READY=1").await.unwrap();
        let mut received = [0; 16];
        assert_eq!(inbox.recv(&mut received).unwrap(), 7);
    }

    #[tokio::test]
    async fn full_notify_socket_does_not_delay_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let _inbox = StdUnixDatagram::bind(&path).unwrap();
        let notifier = SystemdNotifier {
            socket: connect(path.as_os_str()),
            watchdog_interval: None,
        };
        while notifier.socket.as_ref().unwrap().try_send(b"x").is_ok() {}
        let stopped = tokio::time::timeout(Duration::from_secs(20), notifier.notify_stopping());
        assert_eq!(stopped.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_ready_when_it_has_loaded() {
        let messages = messages(Duration::from_secs(2)).await;
        let expected = ["WATCHDOG=1", "READY=1\nSTATUS=serving", "WATCHDOG=1"];
        assert_eq!(messages, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_waits_for_others_does_not_block_their_start() {
        let waiting = format!("READY=1\n{STATUS_WAITING}");
        let messages = messages(Duration::from_secs(59)).await;
        let expected = ["WATCHDOG=1", &waiting, STATUS_SERVING, "WATCHDOG=1"];
        assert_eq!(messages, expected);
    }
}
