//! Holds the tokens of `--auth-file`, and decides whether a request is allowed. PURE.
//!
//! Only hashes of tokens are stored. Tokens are random and long, so a fast hash is enough, and a
//! wrong token costs as little as a right one.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use data_encoding::HEXLOWER_PERMISSIVE;
use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

/// The name of a token is logged and replicated with each change.
const MAX_TOKEN_NAME_LEN: usize = 64;

/// Longer tokens are unknown, and are not hashed.
const MAX_TOKEN_BYTES: usize = 512;

/// The prefix of a hash in the file.
const HASH_PREFIX: &str = "sha256:";

/// What a request may do. Each endpoint needs one scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scope {
    /// Read-only requests: lookups, lists, metrics and history
    Read,
    /// Create, delete, pin and tombstone topics and channels
    Write,
    /// Change the cluster membership, and take backups
    Cluster,
    /// Take profiles, and change the log level
    Debug,
    /// Read only the channels of a topic, which nsqds request without a token; included in read
    Nsqd,
}

/// The sender of a request: the name of its token, or `None` if it is anonymous.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Principal(Option<Arc<str>>);

/// Why a request is denied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AuthError {
    /// The request needs a token with this scope, and has no valid token.
    Unauthorized(Scope, InvalidToken),
    /// The request's token lacks this scope.
    Forbidden(Scope, Principal),
}

/// What is wrong with a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InvalidToken {
    Missing,
    Unknown,
    Expired(Principal),
}

/// The tokens, and what clients without one may do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AccessRules {
    pub(super) anonymous: BTreeSet<Scope>,
    pub(super) tokens: Vec<Token>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) name: Arc<str>,
    pub(super) hash: [u8; 32],
    pub(super) scopes: BTreeSet<Scope>,
    /// Seconds since 1970.
    pub(super) expires: Option<i64>,
}

impl AccessRules {
    /// Whether clients without a token have this scope.
    pub(crate) fn allows_anonymous(&self, scope: Scope) -> bool {
        grants_scope(&self.anonymous, scope)
    }

    /// The names of the scopes that clients without a token have.
    pub(crate) fn anonymous_scopes(&self) -> Vec<&'static str> {
        self.anonymous.iter().map(|scope| scope.name()).collect()
    }

    /// A checksum of the tokens with their scopes and expiry, for members to compare. It is shown to clients, so it is
    /// too short to confirm a guessed token. Members of different versions must compute the same value.
    pub(crate) fn checksum(&self) -> u16 {
        let mut lines: Vec<String> = self.tokens.iter().map(Token::summary).collect();
        lines.sort();
        let hash = sha256(lines.join("\n"));
        u16::from_be_bytes([hash[0], hash[1]])
    }

    /// Authorizes a request that needs this scope, given its `Authorization` header. A request with an invalid token is
    /// treated as anonymous, because go-nsq also sends its secret for nsqd here.
    pub(crate) fn authorize(
        &self,
        authorization: Option<&[u8]>,
        scope: Scope,
        now: i64,
    ) -> Result<Principal, AuthError> {
        let found = authorization
            .and_then(bearer_token)
            .map(|token| self.find_token(token));
        let invalid = match found {
            Some(Some(token)) if token.expires.is_none_or(|expires| now < expires) => {
                let principal = Principal(Some(token.name.clone()));
                return if grants_scope(&token.scopes, scope) || self.allows_anonymous(scope) {
                    Ok(principal)
                } else {
                    Err(AuthError::Forbidden(scope, principal))
                };
            }
            Some(Some(token)) => InvalidToken::Expired(Principal(Some(token.name.clone()))),
            Some(None) => InvalidToken::Unknown,
            None => InvalidToken::Missing,
        };
        if self.allows_anonymous(scope) {
            Ok(Principal::default())
        } else {
            Err(AuthError::Unauthorized(scope, invalid))
        }
    }

    /// When the token in this header expires, in seconds since 1970, if it ever does.
    pub(crate) fn token_expiry(&self, authorization: Option<&[u8]>) -> Option<i64> {
        self.find_token(authorization.and_then(bearer_token)?)?
            .expires
    }

    /// Compares with every token in constant time, so that timing reveals nothing about their hashes.
    fn find_token(&self, token: &[u8]) -> Option<&Token> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let hash = sha256(token);
        self.tokens.iter().fold(None, |found, token| {
            if token.hash.ct_eq(&hash).into() {
                Some(token)
            } else {
                found
            }
        })
    }
}

impl Token {
    /// What the token allows, as one line.
    fn summary(&self) -> String {
        let scopes: Vec<_> = self.scopes.iter().map(|scope| scope.name()).collect();
        let expires = self.expires.unwrap_or(i64::MAX);
        format!("{} {} {expires}", hex(&self.hash), scopes.join(","))
    }
}

/// Checks the name of a token.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if name.is_empty() || name.len() > MAX_TOKEN_NAME_LEN || !name.chars().all(is_valid) {
        return Err(format!(
            "a name has up to {MAX_TOKEN_NAME_LEN} letters, digits, - and _"
        ));
    }
    match name {
        ANONYMOUS => Err("this name is reserved for clients without a token".into()),
        _ => Ok(()),
    }
}

/// Generates a token. Its prefix makes it recognizable, for people and for tools that search for leaked secrets.
pub(crate) fn random_token() -> String {
    format!("rlk_{}", hex(&rand::random::<[u8; 32]>()))
}

/// The hash of a token, as in the file.
pub(crate) fn hash_token(token: &str) -> String {
    format!("{HASH_PREFIX}{}", hex(&sha256(token)))
}

pub(crate) fn sha256(data: impl AsRef<[u8]>) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, data.as_ref()).as_ref());
    hash
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

pub(super) fn parse_hash(text: &str) -> Option<[u8; 32]> {
    let digits = text.strip_prefix(HASH_PREFIX)?;
    let hash = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
    hash.try_into().ok()
}

fn grants_scope(scopes: &BTreeSet<Scope>, scope: Scope) -> bool {
    scopes.contains(&scope) || scope == Scope::Nsqd && scopes.contains(&Scope::Read)
}

/// The token in an `Authorization` header; `None` if it has another scheme.
pub(super) fn bearer_token(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked(b"Bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"Bearer ")
        .then(|| token.trim_ascii())
}

/// How clients without a token are shown.
const ANONYMOUS: &str = "anonymous";

impl Principal {
    /// The name of the token, if there was one.
    pub(crate) fn name(&self) -> Option<&str> {
        self.0.as_deref()
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().unwrap_or(ANONYMOUS))
    }
}

impl Scope {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Scope::Read => "read",
            Scope::Write => "write",
            Scope::Cluster => "cluster",
            Scope::Debug => "debug",
            Scope::Nsqd => "nsqd",
        }
    }
}

impl AuthError {
    /// The value of `WWW-Authenticate` (RFC 6750).
    pub(crate) fn challenge(&self) -> String {
        let (scope, error) = match self {
            AuthError::Unauthorized(scope, InvalidToken::Missing) => (scope, ""),
            AuthError::Unauthorized(scope, _) => (scope, ", error=\"invalid_token\""),
            AuthError::Forbidden(scope, _) => (scope, ", error=\"insufficient_scope\""),
        };
        let scope = scope.name();
        format!("Bearer realm=\"raftlookupd\", scope=\"{scope}\"{error}")
    }
}

impl fmt::Display for AuthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthError::Unauthorized(scope, invalid) => {
                match invalid {
                    InvalidToken::Missing => {}
                    InvalidToken::Unknown => write!(f, "the token is not known to this member; ")?,
                    InvalidToken::Expired(name) => write!(f, "the token {name} has expired; ")?,
                }
                let scope = scope.name();
                write!(f, "this request requires a token with the scope {scope}")
            }
            AuthError::Forbidden(scope, name) => {
                let scope = scope.name();
                write!(f, "the token {name} does not have the scope {scope}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "rlk_5cb6";
    const NOW: i64 = 1_800_000_000;

    fn file(anonymous: &str, scopes: &str, rest: &str) -> String {
        let hash = hash_token(SECRET);
        format!(
            "anonymous = {anonymous}\n[tokens.ci]\nhash = \"{hash}\"\nscopes = {scopes}\n{rest}"
        )
    }

    fn authorize_to_string(rules: &AccessRules, header: &str, scope: Scope) -> String {
        let header = Some(header.as_bytes()).filter(|header| !header.is_empty());
        match rules.authorize(header, scope, NOW) {
            Ok(principal) => principal.to_string(),
            Err(denied) => denied.to_string(),
        }
    }

    #[test]
    fn authorizes_by_token_scope_and_expiry() {
        let right = &format!("Bearer {SECRET}");
        let wrong = "Bearer rlk_5cb7";
        let needed = "this request requires a token with the scope write";
        let unknown = format!("the token is not known to this member; {needed}");
        let expired = format!("the token ci has expired; {needed}");
        let lacking = "the token ci does not have the scope write";
        let (past, future) = ("expires = 2027-01-15T07:59:59Z", "expires = 2027-01-16");
        for (anonymous, scopes, rest, header, expected) in [
            ("[]", r#"["write"]"#, "", &**right, "ci"),
            ("[]", r#"["write"]"#, future, right, "ci"),
            ("[]", r#"["write"]"#, past, right, &*expired),
            ("[]", r#"["write"]"#, "", wrong, &unknown),
            ("[]", r#"["write"]"#, "", "", needed),
            ("[]", r#"["write"]"#, "", "Basic cmxrXzVjYjY=", needed),
            ("[]", r#"["write"]"#, "", SECRET, needed),
            ("[]", r#"["read", "cluster", "debug"]"#, "", right, lacking),
            (r#"["read"]"#, r#"["read"]"#, "", right, lacking),
            (r#"["write"]"#, r#"["read"]"#, "", right, "ci"),
            (r#"["write"]"#, r#"["read"]"#, past, right, "anonymous"),
            (r#"["write"]"#, r#"["read"]"#, "", wrong, "anonymous"),
            (r#"["write"]"#, r#"["read"]"#, "", "", "anonymous"),
        ] {
            let rules = AccessRules::parse(&file(anonymous, scopes, rest)).unwrap();
            let found = authorize_to_string(&rules, header, Scope::Write);
            assert_eq!(found, expected, "{anonymous} {scopes} {rest} {header:?}");
        }
    }

    #[test]
    fn read_scope_includes_nsqd_scope() {
        for (anonymous, channels, lookup) in [
            ("[]", false, false),
            (r#"["nsqd"]"#, true, false),
            (r#"["read"]"#, true, true),
            (r#"["write", "cluster", "debug"]"#, false, false),
        ] {
            let rules = AccessRules::parse(&file(anonymous, "[]", "")).unwrap();
            assert_eq!(rules.allows_anonymous(Scope::Nsqd), channels, "{anonymous}");
            assert_eq!(rules.allows_anonymous(Scope::Read), lookup, "{anonymous}");
        }
    }

    #[test]
    fn tokens_over_the_limit_are_unknown() {
        let long = "x".repeat(MAX_TOKEN_BYTES + 1);
        let hash = hash_token(&long);
        let text = format!("[tokens.ci]\nhash = \"{hash}\"\nscopes = [\"read\"]");
        let rules = AccessRules::parse(&text).unwrap();
        let found = authorize_to_string(&rules, &format!("Bearer {long}"), Scope::Read);
        assert!(found.starts_with("the token is not known"), "{found}");
    }

    #[test]
    fn a_token_has_only_its_own_scopes_and_ends_at_its_own_expiry() {
        let scopes = <Scope as clap::ValueEnum>::value_variants();
        let entry = |scope: &Scope| {
            let (name, hash) = (scope.name(), hash_token(scope.name()));
            let expires = if *scope == Scope::Write {
                "expires = 2027-01-15T08:00:00Z"
            } else {
                ""
            };
            format!("[tokens.{name}]\nhash = '{hash}'\nscopes = ['{name}']\n{expires}\n")
        };
        // A file without `anonymous` allows nothing without a token.
        let rules = AccessRules::parse(&String::from_iter(scopes.iter().map(entry))).unwrap();
        for &needed in scopes {
            assert!(rules.authorize(None, needed, NOW).is_err(), "{needed:?}");
            for &held in scopes {
                let header = format!("Bearer {}", held.name());
                let allows = |now| {
                    rules
                        .authorize(Some(header.as_bytes()), needed, now)
                        .is_ok()
                };
                let has_scope = held == needed || (held, needed) == (Scope::Read, Scope::Nsqd);
                assert_eq!(
                    [NOW - 1, NOW].map(allows),
                    [has_scope, has_scope && held != Scope::Write],
                    "{held:?} for {needed:?}"
                );
            }
        }
    }

    #[test]
    fn only_the_exact_token_matches_the_whole_hash() {
        let mut rules = AccessRules::parse(&file("[]", "['read']", "")).unwrap();
        let allows = |rules: &AccessRules, header: &str| {
            authorize_to_string(rules, header, Scope::Read) == "ci"
        };
        assert!(allows(&rules, &format!("bearer {SECRET}")));
        for header in [
            "Bearer ".into(),
            format!("Digest {SECRET}"),
            format!("Bearer {SECRET} x"),
            format!("Bearer {}", SECRET.to_uppercase()),
            format!("Bearer {}", hash_token(SECRET)),
            format!("Bearer {}", hex(&sha256(SECRET))),
        ] {
            assert!(!allows(&rules, &header), "{header}");
        }
        for index in 0..32 {
            rules.tokens[0].hash = sha256(SECRET);
            rules.tokens[0].hash[index] ^= 1;
            assert!(!allows(&rules, &format!("Bearer {SECRET}")), "{index}");
        }
    }
}
