//! Generates the tokens of an auth file.

use crate::auth::{Scope, hash_token, random_token};
use crate::cli::output::format_utc;

/// The scopes of an administrator.
pub(crate) const ALL_SCOPES: [Scope; 4] = [Scope::Read, Scope::Write, Scope::Cluster, Scope::Debug];

/// A token that no auth file contains yet.
pub(crate) struct NewToken {
    /// What the client sends.
    pub(crate) secret: String,
    /// The lines for the auth file.
    pub(crate) entry: String,
}

/// Generates a token. `expiry` is in milliseconds since 1970.
pub(crate) fn generate(name: &str, scopes: &[Scope], expiry: Option<u64>) -> NewToken {
    let secret = random_token();
    let quoted = |scope: &Scope| format!("\"{}\"", scope.name());
    let scopes = scopes.iter().map(quoted).collect::<Vec<_>>().join(", ");
    let expires = expiry.map(|time| format!("expires = {}\n", format_utc(time)));
    let entry = format!(
        "[tokens.{name}]\nhash = \"{}\"\nscopes = [{scopes}]\n{}",
        hash_token(&secret),
        expires.unwrap_or_default()
    );
    NewToken { secret, entry }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_is_a_valid_auth_file() {
        let entry = generate("ci", &[Scope::Read, Scope::Write], Some(1_800_086_400_000)).entry;
        let start = "[tokens.ci]\nhash = \"sha256:";
        let end = "scopes = [\"read\", \"write\"]\nexpires = 2027-01-16T08:00:00Z\n";
        assert!(entry.starts_with(start) && entry.ends_with(end), "{entry}");
        crate::auth::AccessRules::parse(&entry).unwrap();
    }
}
