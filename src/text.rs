//! Parses and formats text.
//!
//! - `durations` and `json` follow Go's rules, as nsqlookupd does.
//! - `user_file` reads and decodes the files that users write, and `toml_file` explains the errors in them.
//! - `secret_path` hides a secret that was given in place of its file's path.
//! - `suggestion` finds the word that a misspelled one resembles.
//! - `typing_mistakes` finds quotes, tildes and templates that were left in a value.
//! - `escape` makes untrusted text safe to display.

pub(crate) mod durations;
pub(crate) mod escape;
pub(crate) mod json;
pub(crate) mod secret_path;
pub(crate) mod suggestion;
pub(crate) mod toml_file;
pub(crate) mod typing_mistakes;
pub(crate) mod user_file;
