//! Parses the file with the cluster secret, and derives the key of a connection from it.

use std::fmt;

use ring::hmac::{HMAC_SHA256, Key};

use super::{Nonce, SessionKey, Side, Tag};

/// An attacker who records a connection could guess a shorter secret offline.
const MIN_SECRET_LEN: usize = 32;

/// The secret that all members of a cluster share.
#[derive(Clone)]
pub struct ClusterSecret {
    /// The secret with which this member authenticates.
    current: Key,
    /// A second secret that is accepted from peers during a rotation.
    pub(super) alternate: Option<Key>,
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

impl ClusterSecret {
    /// Parses the contents of a secret file: one line, or two during a rotation.
    ///
    /// # Errors
    /// What is wrong with the text, without quoting it.
    pub fn parse(text: &str) -> Result<ClusterSecret, String> {
        let lines = text.lines().map(str::trim);
        if let Some(index) = lines.clone().position(is_comment) {
            return Err(format!(
                "line {} looks like a comment, and the file must have only the secret: remove that line. If \
                 it is the secret itself, create another with `openssl rand -hex 32`",
                index + 1
            ));
        }
        if let Some(index) = lines.clone().position(|line| line.contains('\r')) {
            return Err(format!(
                "line {} has a carriage return inside, and each line is a whole secret: end the lines with line feeds",
                index + 1
            ));
        }
        let is_short = |line: &str| (1..MIN_SECRET_LEN).contains(&line.len());
        if let Some(index) = lines.clone().position(is_short) {
            return Err(format!(
                "line {} has fewer than {MIN_SECRET_LEN} characters, and each line is a whole secret: \
                 create one with `openssl rand -hex 32`",
                index + 1
            ));
        }
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        let key = |line: &str| Key::new(HMAC_SHA256, line.as_bytes());
        match lines.as_slice() {
            [] => Err("it is empty: create a secret with `openssl rand -hex 32`".into()),
            [current] => Ok(ClusterSecret {
                current: key(current),
                alternate: None,
            }),
            [current, other] => Ok(ClusterSecret {
                current: key(current),
                alternate: Some(key(other)),
            }),
            more => Err(format!(
                "it has {} lines: it must have one, or two while the secret changes",
                more.len()
            )),
        }
    }

    /// The session key of a client that has received the server's nonce.
    pub(crate) fn client_session(&self, client: &Nonce, server: &Nonce) -> SessionKey {
        SessionKey::new(&self.current, client, server)
    }

    /// The session key of a server that has received this proof; `NoSecret` if the client does not know the secret.
    pub(crate) fn server_session(
        &self,
        client: &Nonce,
        server: &Nonce,
        proof: &Tag,
    ) -> Option<SessionKey> {
        std::iter::once(&self.current)
            .chain(&self.alternate)
            .map(|key| SessionKey::new(key, client, server))
            .find(|session| session.verify_proof(Side::Client, proof))
    }
}

/// Whether a line begins like the comments that configuration management puts into its files. Such a line is public, so
/// it must not become the secret. It is not skipped either, because a generated secret can begin in the same way.
fn is_comment(line: &str) -> bool {
    ["#", "; ", "// "]
        .iter()
        .any(|prefix| line.starts_with(prefix))
}
