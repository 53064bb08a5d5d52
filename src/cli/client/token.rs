//! Reads the token that a command sends to a cluster, and decides which requests carry it.
//!
//! `admin.env` gives every later command a powerful token, also a command that names a plain HTTP address. So a token from
//! an environment that is set up for HTTPS never goes to such an address. Any other token goes with each request.
//!
//! A member without an auth file names the file of its [own token](crate::auth::local_token) instead.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use hyper::header::{HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, Uri};
use raftlookupd_raft::storage::own_files::{LOCAL_TOKEN_FILE, LOCK_FILE};
use rustix::fs::{Access, Mode, OFlags, openat};
use rustix::io::Errno;

use crate::auth::local_token::TOKEN_FILE_HEADER;
use crate::cli::client::credentials::path_in;
use crate::config::{CA_FILE_VAR, ENDPOINTS_VAR, TOKEN_FILE_VAR, TOKEN_VAR};
use crate::error::CliError;
use crate::http_client::Authorization;
use crate::text::escape::escape;
use crate::text::secret_path::describe_read_error;
use crate::text::toml_file::explain_wrapped_secret;
use crate::text::user_file;

/// How to give a token, for the errors of commands.
pub(crate) const TOKEN_ADVICE: &str = "provide a token with --token-file or RAFTLOOKUPD_TOKEN";

/// Limits how much of a member's token file is read.
const MAX_TOKEN_BYTES: u64 = 1024;

/// An access token.
#[derive(Debug, Clone)]
pub(crate) struct Token {
    /// The value of `Authorization`.
    header: HeaderValue,
    requires_https: bool,
}

impl Token {
    /// Reads the token from the file that a flag names, or else from the environment.
    pub(crate) fn load(file: Option<&Path>) -> Result<Option<Token>, CliError> {
        let variable = std::env::var(TOKEN_VAR)
            .ok()
            .filter(|token| !token.is_empty());
        let header = match (file, variable, path_in(TOKEN_FILE_VAR).as_deref()) {
            (Some(file), _, _) | (None, None, Some(file)) => read_header(file)?,
            (None, Some(token), _) => {
                bearer_header(&token).ok_or_else(|| invalid_token(TOKEN_VAR, &token))?
            }
            (None, None, None) => return Ok(None),
        };
        Ok(Some(Token {
            header,
            requires_https: file.is_none() && is_https_configured(),
        }))
    }

    /// Whether requests for this URL go without the token.
    pub(super) fn is_withheld_from(&self, url: &str) -> bool {
        self.requires_https && !url.starts_with("https://")
    }
}

impl Authorization for Option<Token> {
    fn header_for(&self, url: &Uri) -> Option<&HeaderValue> {
        let token = self.as_ref()?;
        (!token.is_withheld_from(&url.to_string())).then_some(&token.header)
    }

    fn header_for_local_server(
        &self,
        method: &Method,
        url: &Uri,
        headers: &HeaderMap,
    ) -> Result<Option<HeaderValue>, String> {
        let path = headers.get(TOKEN_FILE_HEADER);
        let path = path.map(|path| Path::new(OsStr::from_bytes(path.as_bytes())));
        // Any program on this machine can send this header. It must not get other files in this way, nor the token from a
        // command that does not need it, such as a periodic `status`.
        let is_token_file = |path: &&Path| path.is_absolute() && path.ends_with(LOCAL_TOKEN_FILE);
        let Some(path) = path
            .filter(is_token_file)
            .filter(|_| needs_cluster_scope(method, url))
        else {
            return Ok(None);
        };
        let shown = escape(&path.to_string_lossy()).to_string();
        let is_token_refused = self.header_for(url).is_some();
        match read_if_member_runs(path.parent().unwrap_or(path)) {
            Ok(Some(token)) => Ok(bearer_header(&token)),
            Ok(None) => Err(format!(
                "it asks for the token in {shown}, which was not sent, because no member runs on that data path: check \
                 which program listens at this address"
            )),
            Err((failed, error)) if failed != path => {
                let failed = escape(&failed.to_string_lossy()).to_string();
                let refusal = if is_token_refused {
                    "the given token was refused, and "
                } else {
                    ""
                };
                Err(format!(
                    "{refusal}the member's own token was not sent, because {failed} cannot be opened to see whether a \
                     member runs there: {error}; run the command with sudo, or with --token-file {shown}"
                ))
            }
            Err((_, error)) => Err(explain_unreadable_token(&shown, &error, is_token_refused)),
        }
    }
}

/// Explains that the member's own token is out of reach, after a request with or without another token.
fn explain_unreadable_token(path: &str, error: &io::Error, is_token_refused: bool) -> String {
    if is_token_refused {
        return format!(
            "the given token was refused, and the member's own token in {path} cannot be read: {error}; make a new copy of \
             that file"
        );
    }
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => "run the command with sudo, or as the member's user",
        _ => {
            "run the command with sudo, or in the member's container or pod, or pass a copy with --token-file"
        }
    };
    format!("this needs the member's token, but {path} cannot be read: {error}; {advice}")
}

/// Whether a 401 says that the request had a token, which is not valid (RFC 6750).
pub(super) fn is_token_refused(headers: &HeaderMap) -> bool {
    let challenge = headers.get(WWW_AUTHENTICATE);
    challenge.is_some_and(|value| value.to_str().is_ok_and(|it| it.contains("invalid_token")))
}

fn needs_cluster_scope(method: &Method, url: &Uri) -> bool {
    let route = url.path().strip_prefix("/cluster/");
    route.is_some_and(|route| method == Method::POST || route == "backup")
}

/// Reads the token in a data path; `None` unless the data path is locked. While a member is stopped, another program can
/// listen on its port. An error comes with the path that has failed.
fn read_if_member_runs(data_path: &Path) -> Result<Option<String>, (PathBuf, io::Error)> {
    // That program chooses the path. It could redirect a link between two opens, so both files are opened relative to one
    // directory. A link in their place could lead to any other file, and a pipe could block.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let token_failed = |error| (data_path.join(LOCAL_TOKEN_FILE), error);
    let dir =
        rustix::fs::open(data_path, flags | OFlags::DIRECTORY, Mode::empty()).map_err(|error| {
            // A directory that cannot be listed may still lead to a readable token.
            match rustix::fs::access(data_path.join(LOCAL_TOKEN_FILE), Access::READ_OK) {
                Ok(()) => (data_path.into(), error.into()),
                Err(error) => token_failed(error.into()),
            }
        })?;
    let open = |name| openat(&dir, name, flags | OFlags::NOFOLLOW, Mode::empty()).map(File::from);
    let file = open(LOCAL_TOKEN_FILE).map_err(|error| token_failed(error.into()))?;
    let token = io::read_to_string(file.take(MAX_TOKEN_BYTES)).map_err(token_failed)?;
    let is_locked = match open(LOCK_FILE) {
        Ok(lock) => matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)),
        Err(Errno::NOENT) => false,
        Err(error) => return Err((data_path.join(LOCK_FILE), error.into())),
    };
    Ok(is_locked.then_some(token))
}

fn is_https_configured() -> bool {
    path_in(CA_FILE_VAR).is_some()
        || std::env::var(ENDPOINTS_VAR).is_ok_and(|endpoints| endpoints.contains("https://"))
}

fn read_header(file: &Path) -> Result<HeaderValue, CliError> {
    let content = user_file::read(file).map_err(|error| {
        CliError::other(describe_read_error(file, &error)).context("the token's file")
    })?;
    let text = user_file::decode_secret(&content).map_err(|reason| {
        let file = file.display();
        CliError::other(format!("cannot read the token from {file}: {reason}"))
    })?;
    bearer_header(&text).ok_or_else(|| invalid_token(file.display(), &text))
}

fn invalid_token(source: impl std::fmt::Display, text: &str) -> CliError {
    let mistake = explain_wrapped_secret(text).unwrap_or_else(|| explain_invalid_token(text));
    CliError::other(format!(
        "{source} must contain one line with a token; {mistake}"
    ))
}

/// Says why [`bearer_header`] has refused a text, without quoting it.
fn explain_invalid_token(text: &str) -> String {
    let numbered = text.trim_start_matches('\u{feff}').lines().zip(1..);
    let mut lines = numbered.filter(|(line, _)| !line.trim().is_empty());
    match (lines.next(), lines.next()) {
        (None, _) => "it is empty".into(),
        (Some((_, number)), None) => format!("line {number} has a space or a control character"),
        (Some(_), Some((_, number))) => format!("line {number} has more text"),
    }
}

fn bearer_header(token: &str) -> Option<HeaderValue> {
    // A variable that was filled from a file has the byte order mark of that file.
    let token = token.trim_start_matches('\u{feff}').trim();
    if token.is_empty() || token.contains(char::is_whitespace) {
        return None;
    }
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_on_one_line() {
        for (text, expected) in [
            ("rlk_1\n", Some("Bearer rlk_1")),
            ("  rlk_1  ", Some("Bearer rlk_1")),
            ("", None),
            ("\n", None),
            ("rlk_1\nrlk_2", None),
            ("\u{1}", None),
        ] {
            let found = bearer_header(text);
            let found = found.as_ref().map(|value| value.to_str().unwrap());
            assert_eq!(found, expected, "{text:?}");
        }
    }

    #[test]
    fn an_invalid_token_is_explained_by_its_line() {
        for (text, expected) in [
            (" \n", "it is empty"),
            (
                "\nBearer rlk_1\n",
                "line 2 has a space or a control character",
            ),
            ("rlk_1\n\nrlk_2", "line 3 has more text"),
        ] {
            let error = invalid_token("file", text).reason;
            assert!(
                error.ends_with(expected) && !error.contains("rlk"),
                "{error}"
            );
        }
    }

    /// What a command with this token sends to a local server that asks for a file.
    fn header_for_file(
        token: Option<Token>,
        url: &'static str,
        file: &Path,
    ) -> Result<Option<HeaderValue>, String> {
        let path = HeaderValue::from_bytes(file.as_os_str().as_bytes()).unwrap();
        let headers = HeaderMap::from_iter([(TOKEN_FILE_HEADER, path)]);
        token.header_for_local_server(&Method::GET, &Uri::from_static(url), &headers)
    }

    const BACKUP_URL: &str = "http://a:1/cluster/backup";

    fn lock(data_path: &Path) -> File {
        let file = File::create(data_path.join(LOCK_FILE)).unwrap();
        file.lock().unwrap();
        file
    }

    #[test]
    fn the_local_token_is_sent_only_while_its_data_path_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(LOCAL_TOKEN_FILE);
        std::fs::write(&file, "rlk_1\n").unwrap();
        let header = || header_for_file(None, BACKUP_URL, &file);
        assert!(header().unwrap_err().contains("no member runs"));
        let lock = lock(dir.path());
        assert_eq!(header(), Ok(bearer_header("rlk_1")));
        lock.unlock().unwrap();
        assert!(header().unwrap_err().contains("no member runs"));
    }

    #[test]
    fn only_a_regular_file_named_local_token_is_sent_to_a_server_that_asks() {
        let dir = tempfile::tempdir().unwrap();
        let _lock = lock(dir.path());
        let header_at = |url, name: &str| header_for_file(None, url, &dir.path().join(name));
        let header_for = |name| header_at(BACKUP_URL, name);
        let missing = header_for("local.token").unwrap_err();
        assert!(missing.contains("local.token cannot be read") && missing.contains("sudo"));
        for name in ["admin.token", "my-local.token"] {
            std::fs::write(dir.path().join(name), "rlk_1\n").unwrap();
            assert_eq!(header_for(name), Ok(None));
        }
        let token = dir.path().join("local.token");
        std::os::unix::fs::symlink("admin.token", &token).unwrap();
        header_for("local.token").unwrap_err();
        std::fs::rename(dir.path().join("admin.token"), &token).unwrap();
        assert_eq!(header_for("local.token"), Ok(bearer_header("rlk_1")));
        assert_eq!(
            header_at("http://a:1/cluster/status", "local.token"),
            Ok(None)
        );
    }

    #[test]
    fn a_lock_that_cannot_be_opened_is_named_instead_of_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(LOCAL_TOKEN_FILE);
        std::fs::write(&file, "rlk_1\n").unwrap();
        // Unlike a permission, this also stops root.
        std::os::unix::fs::symlink(LOCAL_TOKEN_FILE, dir.path().join(LOCK_FILE)).unwrap();
        let error = header_for_file(None, BACKUP_URL, &file).unwrap_err();
        assert!(
            error.contains("LOCK cannot be opened") && error.contains("--token-file"),
            "{error}"
        );
        assert!(
            !error.contains("cannot be read") && !error.contains("was refused"),
            "{error}"
        );
        let token = Token {
            header: bearer_header("rlk_old").unwrap(),
            requires_https: false,
        };
        let error = header_for_file(Some(token), BACKUP_URL, &file).unwrap_err();
        assert!(error.contains("the given token was refused"), "{error}");
    }

    #[test]
    fn a_refused_token_is_reported_without_advising_its_flag() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(LOCAL_TOKEN_FILE);
        // A token that requires HTTPS was not sent, so it was not refused.
        for requires_https in [false, true] {
            let token = Token {
                header: bearer_header("rlk_old").unwrap(),
                requires_https,
            };
            let error = header_for_file(Some(token), BACKUP_URL, &file).unwrap_err();
            assert_eq!(error.contains("was refused"), !requires_https, "{error}");
            assert_eq!(error.contains("--token-file"), requires_https, "{error}");
        }
    }

    #[test]
    fn a_token_that_requires_https_goes_only_there() {
        let token = Some(Token {
            header: bearer_header("rlk_1").unwrap(),
            requires_https: true,
        });
        for (url, is_sent) in [
            ("https://a:1/x", true),
            ("http://a:1/x?to=https://a:1", false),
        ] {
            assert_eq!(
                token.header_for(&Uri::from_static(url)).is_some(),
                is_sent,
                "{url}"
            );
        }
        assert!(!format!("{token:?}").contains("rlk_1"));
    }
}
