//! Keeps the token that grants the scopes `cluster` and `debug` at a member without an auth file.
//!
//! A client's address proves nothing if a proxy or a browser runs on the member's machine. Whoever can read the data path
//! is trusted instead. The file is read for each request, so deleting it revokes the token.

use std::fs::Permissions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use hyper::header::HeaderName;
use raftlookupd_raft::storage::error::{Error, Result};
use raftlookupd_raft::storage::fs::durable::AtomicFile;
use raftlookupd_raft::storage::own_files::{LOCAL_TOKEN_FILE, LOCK_FILE};
use subtle::ConstantTimeEq;
use tokio::sync::Mutex;

use super::rules::{bearer_token, random_token, sha256};

/// Names the token's file in a refusal to a client on the member's machine.
pub(crate) const TOKEN_FILE_HEADER: HeaderName =
    HeaderName::from_static("x-raftlookupd-token-file");

/// The token's file.
#[derive(Debug, Default)]
pub(crate) struct LocalToken {
    path: OnceLock<PathBuf>,
    /// Held while the file is read or created, so that two requests cannot create different tokens.
    file_lock: Arc<Mutex<()>>,
}

impl LocalToken {
    /// Called once the member has started, because a start that fails must change nothing on disk.
    pub(crate) fn set_data_path(&self, data_path: &Path) {
        self.path.get_or_init(|| data_path.join(LOCAL_TOKEN_FILE));
    }

    /// `None` until the member has started.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.get().map(PathBuf::as_path)
    }

    /// Whether this `Authorization` header has the token.
    pub(crate) async fn matches(&self, authorization: Option<&[u8]>) -> Result<bool> {
        let (expected, sent) = (self.hash().await?, authorization.and_then(bearer_token));
        let both = expected.zip(sent.map(sha256));
        Ok(both.is_some_and(|(expected, sent)| sent.ct_eq(&expected).into()))
    }

    /// The hash of the token in the file, which is created if it is missing; `None` until the member has started.
    pub(crate) async fn hash(&self) -> Result<Option<[u8; 32]>> {
        let Some(path) = self.path() else {
            return Ok(None);
        };
        let (lock, file) = (self.file_lock.clone().lock_owned().await, path.to_owned());
        let read = tokio::task::spawn_blocking(move || {
            let _lock = lock;
            restrict_lock_file(&file.with_file_name(LOCK_FILE));
            read_or_create(&file)
        });
        let interrupted = |error| Error::io("read", path)(io::Error::other(error));
        Ok(Some(sha256(read.await.map_err(interrupted)??.trim_ascii())))
    }
}

/// Commands send the token only while the data path is locked, and whoever can read the lock file can lock it.
fn restrict_lock_file(path: &Path) {
    // A file system without permissions does not protect the token either.
    let _ = std::fs::set_permissions(path, Permissions::from_mode(0o600));
}

fn read_or_create(path: &Path) -> Result<Vec<u8>> {
    match std::fs::read(path) {
        // An empty token would let everybody in.
        Ok(token) if !token.trim_ascii().is_empty() => return Ok(token),
        // A file that is not readable was left by a start as another user, such as root.
        Err(error)
            if !matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::PermissionDenied
            ) =>
        {
            return Err(Error::io("read", path)(error));
        }
        _ => {}
    }
    let token = random_token() + "\n";
    let mut file = AtomicFile::create(path)?;
    let written = file.write_all(token.as_bytes());
    written.map_err(Error::io("write", path))?;
    file.commit()?;
    Ok(token.into_bytes())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn the_token_is_private_and_lasts_until_its_file_is_deleted_or_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(LOCAL_TOKEN_FILE);
        let matches = async |token: &str| {
            let local_token = LocalToken::default();
            local_token.set_data_path(dir.path());
            let header = format!("Bearer {token}");
            local_token.matches(Some(header.as_bytes())).await.unwrap()
        };
        let lock = dir.path().join(LOCK_FILE);
        fs::write(&lock, "").unwrap();
        fs::set_permissions(&lock, Permissions::from_mode(0o644)).unwrap();
        assert!(!matches("guess").await);
        for file in [&path, &lock] {
            let mode = fs::metadata(file).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{file:?}");
        }
        let first = fs::read_to_string(&path).unwrap();
        assert!(matches(first.trim()).await);
        assert!(!matches(&first[..20]).await);
        fs::remove_file(&path).unwrap();
        assert!(!matches(first.trim()).await);
        fs::write(&path, "\n").unwrap();
        assert!(!matches("").await);
    }
}
