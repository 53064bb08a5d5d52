//! Keeps a secret out of messages if it was given in place of its file's path.
//!
//! A secret, a token or a key can be almost any text, so a value is quoted only if it is recognized as a path:
//!
//! | value | example | why it is no secret |
//! |---|---|---|
//! | Its first file or directory exists. | `/etc/Queues/key` | A secret names nothing. |
//! | It is absolute, and has no capital letter. | `/secrets/key` | Only Base64 begins with a slash. |
//! | It has a directory, an extension and no capital letter. | `~/queues/cluster.secret` | Base64 and hexadecimal have no dot. |
//! | It is short, and has an extension or only small letters. | `host1.key`, `secret` | It is not random. |

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::path::{Component, Path};

/// Stands for a value that is not quoted.
const HIDDEN: &str = "(hidden)";

/// No cluster secret is this short, nor any token from `raftlookupd token`.
const MAX_SHORT_PATH_BYTES: usize = 31;

/// Whether a flag, a variable or a key with this name may be given a secret. It need not be a known name.
pub(crate) fn is_secret_setting(name: &str) -> bool {
    let is_secret_word = |word| matches!(word, "secret" | "token" | "key" | "cert" | "file");
    name.to_lowercase().split(['-', '_']).any(is_secret_word)
}

/// Whether the form of a value shows that it is a path. PURE.
pub(crate) fn looks_like_path(value: &str) -> bool {
    let is_absolute = value.starts_with('/');
    let has_directory = is_absolute || value.contains('/') && value.contains('.');
    let is_word = value.chars().all(|c| c.is_lowercase() || "/-_".contains(c));
    let is_short = !is_absolute && value.len() <= MAX_SHORT_PATH_BYTES;
    has_directory && !value.contains(char::is_uppercase)
        || is_short && (is_word || value.contains('.'))
}

/// The path for a message, or [`HIDDEN`].
pub(crate) fn show_path(path: &Path) -> Cow<'_, str> {
    if may_be_secret(path) {
        return HIDDEN.into();
    }
    path.to_string_lossy()
}

/// The value of any setting for a message, or [`HIDDEN`].
pub(crate) fn show_value<'a>(name: &str, value: &'a OsStr) -> &'a OsStr {
    if is_secret_setting(name) && may_be_secret(value.as_ref()) {
        return HIDDEN.as_ref();
    }
    value
}

/// A member's flags for a message, with [`HIDDEN`] for each value that may be a secret.
pub(crate) fn show_args(args: &[String]) -> Vec<String> {
    let show = |name, value: &str| {
        show_value(name, value.as_ref())
            .to_string_lossy()
            .into_owned()
    };
    let previous = std::iter::once("").chain(args.iter().map(String::as_str));
    let is_flag_without_value = |arg: &str| arg.starts_with('-') && !arg.contains('=');
    let shown = previous.zip(args).map(|(previous, arg)| {
        if is_flag_without_value(previous) && is_secret_setting(previous) {
            return show(previous, arg);
        }
        arg.split_once('=').map_or_else(
            || arg.clone(),
            |(name, value)| format!("{name}={}", show(name, value)),
        )
    });
    shown.collect()
}

/// Describes a failure to read a file with credentials.
pub(crate) fn describe_read_error(path: &Path, error: &io::Error) -> String {
    if may_be_secret(path) {
        return format!(
            "cannot read the file: {error}; this setting takes a file's path, and its value is hidden because it may be a \
             secret instead"
        );
    }
    format!("cannot read {}: {error}", path.display())
}

/// Whether a value must not be quoted.
fn may_be_secret(path: &Path) -> bool {
    let mut ancestors = path.ancestors();
    let first = ancestors.find(|it| {
        it.components()
            .filter(|it| *it != Component::RootDir)
            .count()
            == 1
    });
    let exists = first.is_some_and(|first| first.symlink_metadata().is_ok());
    !exists && !looks_like_path(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_hidden_in_a_command_line() {
        let line = |secret| {
            let line = format!("--name=N1 --tls-key={secret} -auth-file {secret} --tls-cert a.crt");
            Vec::from_iter(line.split(' ').map(String::from))
        };
        assert_eq!(show_args(&line("k3Zq8Jw=")), line(HIDDEN));
    }

    #[test]
    fn only_what_is_recognized_as_a_path_is_quoted() {
        let error = io::ErrorKind::NotFound.into();
        for path in [
            "missing",
            "host1.key",
            "cluster/admin.token",
            "~/raftlookupd/secrets/cluster.secret",
            "/not-mounted/raftlookupd-0/cluster.secret",
            "/etc/Not-Mounted/raftlookupd-0/cluster.secret",
            "../Not-Mounted/raftlookupd-0/cluster.secret",
        ] {
            assert_eq!(show_path(path.as_ref()), path);
            assert!(describe_read_error(path.as_ref(), &error).contains(path));
        }
        for secret in [
            &"9f".repeat(32),
            &"9f".repeat(300),
            "/k3Zq/8Jw+1xYb0Tn5uVc7dRe2mHs9LpAo4iGf6KzWE=",
            "k3Zq/8Jw+1xYb0Tn5uVc7dRe2mHs9LpAo4iGf6KzWE=\n",
            "correct.horse.battery.staple.again",
            "hunter2",
            "-----BEGIN PRIVATE KEY-----\nMIGH/AgEA\n-----END PRIVATE KEY-----",
        ] {
            assert_eq!(show_path(secret.as_ref()), HIDDEN);
            assert!(!describe_read_error(secret.as_ref(), &error).contains(secret));
        }
    }
}
