//! Handles the signals of the process.

use std::io::Read;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, LoadedFile};
use crate::error::{Error, Result};

/// The exit code of a Go program after SIGQUIT.
const SIGQUIT_EXIT_CODE: i32 = 2;

/// Returns a token that is cancelled on SIGTERM or SIGINT, and optionally when standard input ends. A second signal
/// ends the process immediately, which loses no acknowledged data. As in nsqlookupd, SIGQUIT exits with status 2, and
/// SIGUSR1 and SIGUSR2, which log rotation sends, are ignored. Must be called within a Tokio runtime.
///
/// # Errors
/// [`Error::System`] if the handlers cannot be installed.
pub fn shutdown_signal(on_stdin_eof: bool) -> Result<CancellationToken> {
    let token = CancellationToken::new();
    let mut terminate = install_handler(SignalKind::terminate())?;
    let mut interrupt = install_handler(SignalKind::interrupt())?;
    let mut quit = install_handler(SignalKind::quit())?;
    // Tokio's handler stays installed after the stream is dropped.
    for harmless in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
        drop(install_handler(harmless)?);
    }
    if on_stdin_eof {
        let stop = token.clone();
        // A thread, because the runtime would wait for a blocking task at shutdown.
        std::thread::spawn(move || {
            drain_stdin();
            stop.cancel();
        });
    }
    let stop = token.clone();
    tokio::spawn(async move {
        for repeated in [false, true] {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                _ = quit.recv() => std::process::exit(SIGQUIT_EXIT_CODE),
            }
            if repeated {
                // The exit was requested already.
                std::process::exit(0);
            }
            stop.cancel();
        }
    });
    Ok(token)
}

/// From now on, SIGHUP does not end the process, but warns of changes in the configuration file. Operators send it to
/// reload, which only certificates, secrets and tokens do. Only for members: `dev` must end with its terminal. Must be
/// called within a Tokio runtime.
///
/// # Errors
/// As [`shutdown_signal`].
pub fn handle_hangup(config: &Config) -> Result<()> {
    let mut hangup = install_handler(SignalKind::hangup())?;
    let Some(file) = LoadedFile::of(config) else {
        return Ok(());
    };
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            let file = file.clone();
            // A network file system may block.
            let warnings = tokio::task::spawn_blocking(move || file.warnings()).await;
            for warning in warnings.unwrap_or_default() {
                tracing::warn!("{warning}");
            }
        }
    });
    Ok(())
}

fn install_handler(kind: SignalKind) -> Result<Signal> {
    signal(kind).map_err(|source| Error::System {
        action: "handle signals",
        source,
    })
}

fn drain_stdin() {
    let mut ignored = [0; 1024];
    let mut stdin = std::io::stdin().lock();
    while matches!(stdin.read(&mut ignored), Ok(1..)) {}
}
