//! Holds a value that is parsed from files, and reloads it when they change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_raft::UnusableFiles;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::user_file;

/// Polling is cheap, because the files are short and few.
const INTERVAL: Duration = Duration::from_secs(1);

/// A file, and the flag that names it.
pub(super) type Named = (&'static str, PathBuf);

/// A value, and what is known about its files.
pub(super) struct Loaded<T> {
    pub(super) value: T,
    /// The index of each file with a certificate, and its expiry in seconds since the Unix epoch.
    pub(super) expiries: Vec<(usize, u64)>,
    /// A warning about a possibly unintended setting, for the log.
    pub(super) warning: Option<&'static str>,
}

impl<T> Loaded<T> {
    /// A value without certificates.
    pub(super) fn new(value: T) -> Self {
        Loaded {
            value,
            expiries: Vec::new(),
            warning: None,
        }
    }
}

/// Parses a value from the contents of its files.
type Parse<T> = fn(&[Vec<u8>]) -> std::result::Result<Loaded<T>, String>;

/// A value read from files.
pub(super) struct Watched<T> {
    files: Vec<Named>,
    parse: Parse<T>,
    metrics: Arc<Metrics>,
    unusable: UnusableFiles,
    current: watch::Sender<T>,
    /// The contents that were last parsed, whether they were valid or not.
    parsed: u128,
    /// Different contents that the last poll found, and that the next poll must confirm.
    changed: Option<u128>,
}

pub(super) trait Check: Send {
    /// Reads the files again, and replaces the value if they have changed. A half-written file may still be valid, and
    /// a certificate and its key are replaced one after the other. So unless the operator forces the reload, a change
    /// takes effect only after two consecutive polls have found the same contents.
    fn check(&mut self, complete: bool);
}

impl<T: Send + Sync> Watched<T> {
    /// Reads the value for the first time.
    pub(super) fn load(
        files: Vec<Named>,
        metrics: &Arc<Metrics>,
        unusable: &UnusableFiles,
        parse: Parse<T>,
    ) -> Result<Self> {
        let wrong = |at: usize, reason: String| {
            let (flag, file) = files.get(at).cloned().unwrap_or_default();
            Error::SettingFile {
                flag,
                file: file.display().to_string(),
                reason,
            }
        };
        let contents = read(&files).map_err(|(at, reason)| wrong(at, reason))?;
        let loaded = parse(&contents).map_err(|reason| wrong(0, reason))?;
        let (expiries, warning) = (loaded.expiries, loaded.warning);
        let watched = Watched {
            files,
            parse,
            metrics: metrics.clone(),
            unusable: unusable.clone(),
            current: watch::Sender::new(loaded.value),
            parsed: fingerprint(&contents),
            changed: None,
        };
        watched.report(&expiries, warning);
        Ok(watched)
    }

    /// Subscribes to the current value.
    pub(super) fn subscribe(&self) -> watch::Receiver<T> {
        self.current.subscribe()
    }

    fn report(&self, expiries: &[(usize, u64)], warning: Option<&str>) {
        for (at, seconds) in expiries {
            if let Some((flag, _)) = self.files.get(*at) {
                self.metrics.certificate_expires(flag, *seconds);
            }
        }
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
    }

    /// Whether these contents are new, and either confirmed by a second poll or forced.
    fn is_settled(&mut self, found: u128, complete: bool) -> bool {
        if found == self.parsed {
            self.changed = None;
            return false;
        }
        if !complete && self.changed != Some(found) {
            self.changed = Some(found);
            return false;
        }
        (self.parsed, self.changed) = (found, None);
        true
    }
}

impl<T: Send + Sync> Check for Watched<T> {
    fn check(&mut self, complete: bool) {
        let contents = read(&self.files);
        let found = contents
            .as_ref()
            .map_or(0, |contents| fingerprint(contents));
        if !self.is_settled(found, complete) {
            return;
        }
        let loaded = contents
            .map_err(|(_, reason)| reason)
            .and_then(|contents| (self.parse)(&contents));
        let (flag, file) = self.files.first().cloned().unwrap_or_default();
        let file = file.display();
        self.unusable.note(flag, loaded.as_ref().err().cloned());
        match loaded {
            Ok(loaded) => {
                tracing::info!(flag, %file, "using the changed files");
                self.report(&loaded.expiries, loaded.warning);
                self.current.send_replace(loaded.value);
            }
            Err(reason) => tracing::error!(
                flag,
                %file,
                reason,
                "cannot use the changed files, keeping the previous ones: correct them"
            ),
        }
    }
}

/// Polls all files for changes. SIGHUP forces a reload.
pub(super) async fn watch(mut watched: Vec<Box<dyn Check>>) {
    let mut hangup = signal(SignalKind::hangup()).ok();
    loop {
        let told = async {
            match &mut hangup {
                Some(hangup) => drop(hangup.recv().await),
                None => std::future::pending().await,
            }
        };
        let complete = tokio::select! {
            () = told => true,
            () = tokio::time::sleep(INTERVAL) => false,
        };
        // A network file system may block.
        let checked = tokio::task::spawn_blocking(move || {
            watched
                .iter_mut()
                .for_each(|watched| watched.check(complete));
            watched
        });
        match checked.await {
            Ok(again) => watched = again,
            // The runtime is shutting down.
            Err(_) => return,
        }
    }
}

fn read(files: &[Named]) -> std::result::Result<Vec<Vec<u8>>, (usize, String)> {
    let contents = files.iter().enumerate().map(|(at, (_, file))| {
        let read = user_file::read(file);
        read.map_err(|error| (at, format!("cannot read {}: {error}", file.display())))
    });
    contents.collect()
}

/// Identifies the contents of files.
fn fingerprint(contents: &[Vec<u8>]) -> u128 {
    let hashes = contents
        .iter()
        .map(|content| xxh3_128(content).to_be_bytes());
    xxh3_128(&hashes.collect::<Vec<_>>().concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(contents: &[Vec<u8>]) -> std::result::Result<Loaded<i32>, String> {
        let text = String::from_utf8_lossy(&contents[0]);
        let value = text.trim().parse().map_err(|_| "no number".to_string())?;
        Ok(Loaded {
            expiries: vec![(0, 7)],
            ..Loaded::new(value)
        })
    }

    #[test]
    fn changed_files_are_used_when_they_are_complete_and_valid() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("number");
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        write("1");
        let files = vec![("tls-cert", file.clone())];
        let mut watched = Watched::load(
            files,
            &Arc::new(Metrics::new()),
            &UnusableFiles::default(),
            number,
        )
        .unwrap();
        let value = watched.subscribe();
        let (regularly, told) = (false, true);
        // (content, forced, expected value)
        for (content, complete, expected) in [
            (Some("1"), regularly, 1),
            (Some("2"), regularly, 1),
            (Some("23"), regularly, 1),
            (Some("23"), regularly, 23),
            (Some("4"), told, 4),
            (Some("x"), told, 4),
            (Some("x"), regularly, 4),
            (None, regularly, 4),
            (None, regularly, 4),
            (Some("5"), regularly, 4),
            (None, regularly, 4),
            (Some("5"), regularly, 4),
            (Some("5"), regularly, 5),
        ] {
            match content {
                Some(text) => write(text),
                None => std::fs::remove_file(&file).unwrap_or_default(),
            }
            watched.check(complete);
            assert_eq!(*value.borrow(), expected, "{content:?}");
        }
    }

    #[test]
    fn the_first_files_must_be_right() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("number");
        let load = || {
            let files = vec![("tls-cert", file.clone())];
            let loaded = Watched::load(
                files,
                &Arc::new(Metrics::new()),
                &UnusableFiles::default(),
                number,
            );
            loaded.err().unwrap().to_string()
        };
        assert!(load().contains("--tls-cert: cannot read "), "{}", load());
        std::fs::write(&file, "x").unwrap();
        assert!(load().ends_with("--tls-cert: no number"), "{}", load());
        std::fs::write(&file, vec![b'1'; 2 << 20]).unwrap();
        assert!(load().ends_with("the limit of 1 MiB"), "{}", load());
    }
}
