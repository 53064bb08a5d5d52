//! Authorizes HTTP requests with the current tokens of `--auth-file`, which [`security`](crate::security) loads. `file`
//! (PURE) parses the file, and `rules` (PURE) decides whether a request is allowed. Without that file, `local_token` guards
//! the scopes `cluster` and `debug`.

mod file;
pub(crate) mod local_token;
mod rules;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::text::durations::unix_millis;
#[cfg(test)]
pub(crate) use rules::InvalidToken;
pub(crate) use rules::{
    AccessRules, AuthError, Principal, Scope, check_name, hash_token, hex, random_token, sha256,
};

/// Expiry is checked at least this often, because the system clock may be changed.
const MAX_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The current rules of `--auth-file`, which change when the file is reloaded.
#[derive(Clone)]
pub(crate) struct AuthFile(watch::Receiver<AccessRules>);

impl fmt::Debug for AuthFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthFile").finish_non_exhaustive()
    }
}

impl AuthFile {
    pub(crate) fn new(current: watch::Receiver<AccessRules>) -> AuthFile {
        AuthFile(current)
    }

    /// Authorizes a request that needs this scope, given its `Authorization` header.
    pub(crate) fn authorize(
        &self,
        authorization: Option<&[u8]>,
        scope: Scope,
    ) -> Result<Principal, AuthError> {
        self.0
            .borrow()
            .authorize(authorization, scope, unix_seconds_now())
    }

    /// Calls a function with the current rules.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&AccessRules) -> T) -> T {
        read(&self.0.borrow())
    }

    /// How long an authorization stays valid without another check, unless the rules change.
    fn next_check_delay(&self, authorization: Option<&[u8]>) -> Duration {
        let expires = self.0.borrow().token_expiry(authorization);
        let Some(expires) = expires else {
            return MAX_EXPIRY_CHECK_INTERVAL;
        };
        let remaining = expires.saturating_sub(unix_seconds_now()).max(1);
        MAX_EXPIRY_CHECK_INTERVAL.min(Duration::from_secs(remaining.unsigned_abs()))
    }
}

fn unix_seconds_now() -> i64 {
    i64::try_from(unix_millis() / 1000).unwrap_or(i64::MAX)
}

/// The authorization of a long-running request, which can be revoked while the request runs.
#[derive(Clone)]
pub(crate) struct Grant {
    pub(crate) auth: Arc<AuthFile>,
    /// The `Authorization` header.
    pub(crate) authorization: Option<Vec<u8>>,
    pub(crate) scope: Scope,
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grant").finish_non_exhaustive()
    }
}

impl Grant {
    /// Resolves when the request would no longer be allowed.
    pub(crate) async fn revoked(&self) {
        let mut rules = self.auth.0.clone();
        let authorization = self.authorization.as_deref();
        while self.auth.authorize(authorization, self.scope).is_ok() {
            let remaining = self.auth.next_check_delay(authorization);
            if let Ok(Err(_)) = tokio::time::timeout(remaining, rules.changed()).await {
                // The member is stopping.
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use chrono::{SecondsFormat, Utc};

    use super::*;

    #[tokio::test]
    async fn grant_is_revoked_when_its_token_expires() {
        let expires =
            (Utc::now() + Duration::from_secs(2)).to_rfc3339_opts(SecondsFormat::Secs, true);
        let text = format!(
            "[tokens.ci]\nhash = \"{}\"\nscopes = [\"read\"]\nexpires = {expires}",
            hash_token("secret")
        );
        let (_rules, current) = watch::channel(AccessRules::parse(&text).unwrap());
        let grant = Grant {
            auth: Arc::new(AuthFile::new(current)),
            authorization: Some(b"Bearer secret".into()),
            scope: Scope::Read,
        };
        let long_before_the_next_check = MAX_EXPIRY_CHECK_INTERVAL / 2;
        let ended = tokio::time::timeout(long_before_the_next_check, grant.revoked());
        ended.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn grant_is_revoked_as_soon_as_a_reload_removes_its_scope() {
        let with_token = |scope| {
            format!(
                "[tokens.ci]\nhash = '{}'\nscopes = ['{scope}']",
                hash_token("secret")
            )
        };
        for (authorization, before, after) in [
            (
                Some(b"Bearer secret".into()),
                with_token("read"),
                with_token("nsqd"),
            ),
            (
                None,
                "anonymous = ['read']".into(),
                "anonymous = ['nsqd']".into(),
            ),
        ] {
            let (rules, current) = watch::channel(AccessRules::parse(&before).unwrap());
            let grant = Grant {
                auth: Arc::new(AuthFile::new(current)),
                authorization,
                scope: Scope::Read,
            };
            let mut revoked = std::pin::pin!(grant.revoked());
            for (text, is_revoked) in [(&before, false), (&before, false), (&after, true)] {
                rules.send_replace(AccessRules::parse(text).unwrap());
                let ended = tokio::time::timeout(Duration::from_secs(1), &mut revoked).await;
                assert_eq!(ended.is_ok(), is_revoked, "{text}");
            }
        }
    }
}
