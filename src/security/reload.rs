//! Holds a value that is parsed from files, and reloads it when they change.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use raftlookupd_raft::UnusableFiles;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::text::secret_path::{describe_read_error, show_path};
use crate::text::user_file;

/// Polling is cheap, because the files are short and few.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file, and the flag that names it.
pub(super) type FlaggedFile = (&'static str, PathBuf);

/// A value, and what is known about its files.
pub(super) struct Loaded<T> {
    pub(super) value: T,
    /// The index of each file with a certificate, and its validity period in seconds since the Unix epoch.
    pub(super) expiries: Vec<(usize, Range<u64>)>,
    /// A warning about a possibly unintended setting, for the log.
    pub(super) warning: Option<String>,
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

/// Why a value cannot be loaded.
#[derive(Debug)]
pub(super) struct FileError {
    /// The position of the file that is at fault.
    pub(super) index: usize,
    pub(super) reason: String,
}

/// For a value that has only one file.
impl From<String> for FileError {
    fn from(reason: String) -> FileError {
        FileError { index: 0, reason }
    }
}

pub(super) type ParseResult<T> = std::result::Result<Loaded<T>, FileError>;

/// Parses a value from the contents of its files. At a reload, it also gets the value that would be replaced.
type ParseFn<T> = dyn Fn(&[Vec<u8>], Option<&T>) -> ParseResult<T> + Send;

/// A value read from files.
pub(super) struct Reloadable<T> {
    files: Vec<FlaggedFile>,
    parse: Box<ParseFn<T>>,
    metrics: Arc<Metrics>,
    unusable_files: UnusableFiles,
    current: watch::Sender<T>,
    /// The contents from which the current value was parsed.
    used: Fingerprints,
    /// The contents that the last poll found.
    polled: Fingerprints,
    /// The contents that were last refused, and why.
    refusal: Option<(Fingerprints, String)>,
}

pub(super) trait Reload: Send {
    /// Reads the files again, and replaces the value if they have changed. A half-written file may still be valid, and
    /// a certificate and its key are replaced one after the other. So unless the operator forces the reload, a change
    /// takes effect only after two consecutive polls have found the same contents. Refused contents are checked again at
    /// each poll, because a certificate may become valid.
    fn reload_if_changed(&mut self, is_forced: bool);
}

impl<T: Send + Sync> Reloadable<T> {
    /// Reads the value for the first time.
    pub(super) fn load(
        files: Vec<FlaggedFile>,
        metrics: &Arc<Metrics>,
        unusable_files: &UnusableFiles,
        parse: impl Fn(&[Vec<u8>], Option<&T>) -> ParseResult<T> + Send + 'static,
    ) -> Result<Self> {
        let file_error = |FileError { index, reason }| {
            let (flag, file) = files.get(index).cloned().unwrap_or_default();
            Error::SettingFile {
                flag,
                file: show_path(&file).into(),
                reason,
            }
        };
        let contents = read_files(&files, user_file::read).map_err(file_error)?;
        let loaded = parse(&contents, None).map_err(file_error)?;
        for (flag, file) in &files {
            user_file::log_if_read_once(flag, file);
        }
        let (expiries, warning) = (loaded.expiries, loaded.warning);
        let reloadable = Reloadable {
            files,
            parse: Box::new(parse),
            metrics: metrics.clone(),
            unusable_files: unusable_files.clone(),
            current: watch::Sender::new(loaded.value),
            used: fingerprints(&contents),
            polled: fingerprints(&contents),
            refusal: None,
        };
        reloadable.report(&expiries, warning);
        Ok(reloadable)
    }

    /// Subscribes to the current value.
    pub(super) fn subscribe(&self) -> watch::Receiver<T> {
        self.current.subscribe()
    }

    fn report(&self, expiries: &[(usize, Range<u64>)], warning: Option<String>) {
        for (index, period) in expiries {
            if let Some((flag, _)) = self.files.get(*index) {
                self.metrics.set_certificate_period(flag, period.clone());
            }
        }
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
    }

    /// The positions of the files that have changed. If the files in use were put back, they are compared with the refused
    /// ones.
    fn changed_files(&self, found: &Fingerprints) -> Vec<usize> {
        let before = match &self.refusal {
            Some((refused, _)) if *found == self.used => refused,
            _ => &self.used,
        };
        Vec::from_iter(
            (0..self.files.len()).filter(|index| found.get(*index) != before.get(*index)),
        )
    }

    /// The flags and the paths of these files, as fields for the log.
    fn log_fields(&self, indexes: &[usize]) -> (String, String) {
        let files = indexes.iter().filter_map(|index| self.files.get(*index));
        let (flags, files): (Vec<_>, Vec<_>) = files
            .map(|(flag, file)| (*flag, file.to_string_lossy()))
            .unzip();
        (flags.join(","), files.join(","))
    }

    /// Parses the changed files. As with an error of reading, the reason has the path of the file that is at fault.
    fn parse_again(&self, contents: &[Vec<u8>]) -> ParseResult<T> {
        (self.parse)(contents, Some(&self.current.borrow())).map_err(|mut error| {
            if let Some((_, file)) = self.files.get(error.index) {
                error.reason = format!("{}: {}", show_path(file), error.reason);
            }
            error
        })
    }

    /// Raises the alarm for the file at this position, or for none, and ends it for the others.
    fn set_alarm(&self, refused: Option<(usize, &String)>) {
        for (index, (flag, _)) in self.files.iter().enumerate() {
            let own = refused.filter(|(refused, _)| *refused == index);
            self.unusable_files
                .set(flag, own.map(|(_, reason)| reason.clone()));
        }
    }
}

impl<T: Send + Sync> Reload for Reloadable<T> {
    fn reload_if_changed(&mut self, is_forced: bool) {
        let contents = read_files(&self.files, user_file::read_again);
        let found = contents.as_deref().map(fingerprints).unwrap_or_default();
        let is_stable = std::mem::replace(&mut self.polled, found.clone()) == found;
        if !(is_stable || is_forced) || (found == self.used && self.refusal.is_none()) {
            return;
        }
        let loaded = contents.and_then(|contents| self.parse_again(&contents));
        let changed = self.changed_files(&found);
        let (flag, file) = self.log_fields(&changed);
        match loaded {
            Ok(loaded) => {
                tracing::info!(flag, file, "using the changed files");
                self.report(&loaded.expiries, loaded.warning);
                self.current.send_replace(loaded.value);
                self.used = found;
                self.refusal = None;
                self.set_alarm(None);
            }
            Err(FileError { index, reason }) => {
                let refusal = Some((found, reason.clone()));
                if refusal != self.refusal {
                    tracing::error!(
                        flag,
                        file,
                        reason,
                        "cannot use the changed files, keeping the previous ones: correct them"
                    );
                    self.refusal = refusal;
                    // A file that has not changed may no longer fit one that has, as a key does not fit a new certificate.
                    let other = changed.first().filter(|_| !changed.contains(&index));
                    self.set_alarm(Some((*other.unwrap_or(&index), &reason)));
                }
            }
        }
    }
}

/// Keeps all values up to date. Each has its own loop, so that a file whose read hangs delays no other value. There must be
/// at least one.
pub(super) async fn reload_all(reloadables: Vec<Box<dyn Reload>>) {
    // The end of any loop ends this task, and so the member. It would otherwise go on accepting a revoked token.
    select_all(
        reloadables
            .into_iter()
            .map(|one| Box::pin(reload_loop(one))),
    )
    .await;
}

/// Polls a value's files for changes. SIGHUP forces a reload.
async fn reload_loop(mut reloadable: Box<dyn Reload>) {
    let mut hangup = signal(SignalKind::hangup()).ok();
    loop {
        let sighup = async {
            match &mut hangup {
                Some(hangup) => drop(hangup.recv().await),
                None => std::future::pending().await,
            }
        };
        let is_forced = tokio::select! {
            () = sighup => true,
            () = tokio::time::sleep(RELOAD_POLL_INTERVAL) => false,
        };
        // A network file system may block.
        let checked = tokio::task::spawn_blocking(move || {
            reloadable.reload_if_changed(is_forced);
            reloadable
        });
        match checked.await {
            Ok(again) => reloadable = again,
            // The reload has panicked, or the runtime is shutting down.
            Err(_) => return,
        }
    }
}

fn read_files(
    files: &[FlaggedFile],
    read: user_file::Reader,
) -> std::result::Result<Vec<Vec<u8>>, FileError> {
    let contents = files.iter().enumerate().map(|(index, (_, file))| {
        read(file).map_err(|error| FileError {
            index,
            reason: describe_read_error(file, &error),
        })
    });
    contents.collect()
}

/// A hash of each file; empty if a file cannot be read.
type Fingerprints = Vec<u128>;

fn fingerprints(contents: &[Vec<u8>]) -> Fingerprints {
    contents.iter().map(|content| xxh3_128(content)).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::os::fd::AsRawFd;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    fn parse_number(contents: &[Vec<u8>], _: Option<&i32>) -> ParseResult<i32> {
        let text = String::from_utf8_lossy(&contents[0]);
        let value = text.trim().parse().map_err(|_| "no number".to_string())?;
        Ok(Loaded {
            expiries: vec![(0, 0..7)],
            ..Loaded::new(value)
        })
    }

    fn load_number(file: &Path) -> Result<Reloadable<i32>> {
        let (metrics, unusable) = (Arc::new(Metrics::new()), UnusableFiles::default());
        let files = vec![("tls-cert", file.into())];
        Reloadable::load(files, &metrics, &unusable, parse_number)
    }

    #[test]
    fn changed_files_are_used_when_they_are_complete_and_valid() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        write("1");
        let mut reloadable = load_number(&file).unwrap();
        let value = reloadable.subscribe();
        let (polled, sighup) = (false, true);
        // (content, forced, expected value)
        for (content, is_forced, expected) in [
            (Some("1"), polled, 1),
            (Some("2"), polled, 1),
            (Some("23"), polled, 1),
            (Some("23"), polled, 23),
            (Some("4"), sighup, 4),
            (Some("x"), sighup, 4),
            (Some("x"), polled, 4),
            (None, polled, 4),
            (None, polled, 4),
            (Some("5"), polled, 4),
            (None, polled, 4),
            (Some("5"), polled, 4),
            (Some("5"), polled, 5),
        ] {
            match content {
                Some(text) => write(text),
                None => std::fs::remove_file(&file).unwrap_or_default(),
            }
            reloadable.reload_if_changed(is_forced);
            assert_eq!(*value.borrow(), expected, "{content:?}");
        }
    }

    #[test]
    fn a_refused_file_is_used_as_soon_as_it_becomes_valid() {
        let dir = tempfile::tempdir().unwrap();
        let [key, ca] = ["key", "ca"].map(|name| dir.path().join(name));
        for file in [&key, &ca] {
            std::fs::write(file, "1").unwrap();
        }
        let is_time = Arc::new(AtomicBool::new(false));
        let is_valid = is_time.clone();
        let parse = move |contents: &[Vec<u8>], previous: Option<&i32>| match previous {
            Some(_) if !is_valid.load(Ordering::Relaxed) => Err("too early".to_string().into()),
            _ => parse_number(&contents[1..], previous),
        };
        let files = vec![("tls-key", key), ("tls-root-ca-file", ca.clone())];
        let (metrics, unusable) = (Arc::new(Metrics::new()), UnusableFiles::default());
        let mut reloadable = Reloadable::load(files, &metrics, &unusable, parse).unwrap();
        let value = reloadable.subscribe();
        std::fs::write(&ca, "2").unwrap();
        reloadable.reload_if_changed(true);
        assert_eq!((*value.borrow(), reloadable.refusal.is_some()), (1, true));
        assert_eq!(reloadable.changed_files(&reloadable.polled), [1]);
        is_time.store(true, Ordering::Relaxed);
        reloadable.reload_if_changed(false);
        assert_eq!((*value.borrow(), reloadable.refusal), (2, None));
    }

    #[test]
    fn initial_load_fails_on_invalid_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        let load = || load_number(&file).err().unwrap().to_string();
        assert!(load().contains("--tls-cert: cannot read "), "{}", load());
        std::fs::write(&file, "x").unwrap();
        assert!(load().ends_with("--tls-cert: no number"), "{}", load());
        std::fs::write(&file, vec![b'1'; 2 << 20]).unwrap();
        assert!(load().ends_with("the limit of 1 MiB"), "{}", load());
    }

    #[test]
    fn a_pipe_keeps_its_content_while_the_file_beside_it_is_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let [pipe, file] = ["pipe", "file"].map(|name| dir.path().join(name));
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"a").unwrap();
        drop(writer);
        std::os::unix::fs::symlink(format!("/dev/fd/{}", reader.as_raw_fd()), &pipe).unwrap();
        std::fs::write(&file, "1").unwrap();
        let files = vec![
            ("cert", pipe.clone()),
            ("key", pipe.clone()),
            ("ca", file.clone()),
        ];
        let concat = |contents: &[Vec<u8>], _: Option<&Vec<u8>>| Ok(Loaded::new(contents.concat()));
        let (metrics, unusable) = (Arc::new(Metrics::new()), UnusableFiles::default());
        let mut reloadable = Reloadable::load(files, &metrics, &unusable, concat).unwrap();
        std::fs::write(&file, "2").unwrap();
        reloadable.reload_if_changed(true);
        assert_eq!(*reloadable.subscribe().borrow(), b"aa2");

        std::fs::rename(pipe, file).unwrap();
        reloadable.reload_if_changed(true);
        let (_, reason) = reloadable.refusal.unwrap();
        assert!(reason.ends_with("not a regular file"), "{reason}");
    }

    #[tokio::test]
    async fn a_read_that_hangs_delays_no_other_value() {
        struct Hanging(std::sync::mpsc::Receiver<()>);
        impl Reload for Hanging {
            fn reload_if_changed(&mut self, _: bool) {
                let _ = self.0.recv();
            }
        }
        let (_release, hanging) = std::sync::mpsc::channel();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "1").unwrap();
        let reloadable = load_number(file.path()).unwrap();
        let mut value = reloadable.subscribe();
        std::fs::write(&file, "2").unwrap();
        tokio::spawn(reload_all(vec![
            Box::new(Hanging(hanging)),
            Box::new(reloadable),
        ]));
        let changed = tokio::time::timeout(60 * RELOAD_POLL_INTERVAL, value.changed());
        changed.await.unwrap().unwrap();
        assert_eq!(*value.borrow(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_one_reload_ends_the_task() {
        struct Panicking(bool);
        impl Reload for Panicking {
            fn reload_if_changed(&mut self, _: bool) {
                assert!(!self.0, "this panic is expected");
            }
        }
        let task = reload_all(vec![Box::new(Panicking(false)), Box::new(Panicking(true))]);
        tokio::time::timeout(60 * RELOAD_POLL_INTERVAL, task)
            .await
            .unwrap();
    }

    /// Kubernetes mounts each file as a link into `..data`, and replaces that link to change all files at once.
    #[test]
    fn a_file_behind_symbolic_links_is_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let mount = |version: &str| {
            std::fs::create_dir(path(version)).unwrap();
            std::fs::write(path(version).join("number"), version).unwrap();
            std::os::unix::fs::symlink(version, path("..data_tmp")).unwrap();
            std::fs::rename(path("..data_tmp"), path("..data")).unwrap();
        };
        mount("1");
        std::os::unix::fs::symlink("..data/number", path("number")).unwrap();
        let mut reloadable = load_number(&path("number")).unwrap();

        mount("2");
        reloadable.reload_if_changed(false);
        reloadable.reload_if_changed(false);
        assert_eq!(*reloadable.subscribe().borrow(), 2);
    }

    #[test]
    fn only_the_content_decides_whether_a_file_has_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // The size, the time and the beginning of the file stay the same.
        let write = |number: i32| {
            std::fs::write(&file, format!("{number:>10000}")).unwrap();
            file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        write(1);
        let mut reloadable = load_number(file.path()).unwrap();
        for number in [2, 1] {
            write(number);
            reloadable.reload_if_changed(false);
            reloadable.reload_if_changed(false);
            assert_eq!(*reloadable.subscribe().borrow(), number);
        }
    }

    #[test]
    fn a_file_is_reported_as_unusable_until_it_is_put_back() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("number");
        std::fs::write(&file, "1").unwrap();
        let mut reloadable = load_number(&file).unwrap();
        let mut is_reported = || {
            reloadable.reload_if_changed(true);
            format!("{:?}", reloadable.unusable_files).contains("tls-cert")
        };
        std::fs::remove_file(&file).unwrap();
        assert!(is_reported());
        std::fs::write(&file, "1").unwrap();
        assert!(!is_reported());
    }
}
