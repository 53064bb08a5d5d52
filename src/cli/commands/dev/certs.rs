//! Creates a CA, a certificate and a token for `raftlookupd dev --secure`, and shows how to use them.

use std::path::{Path, PathBuf};

use crate::cli::client::token::Token;
use crate::cli::commands::dev::HOST;
use crate::cli::output::shell_quote;
use crate::cli::secrets::authority::{Authority, CA_LIFETIME};
use crate::cli::secrets::{private_files, token};
use crate::error::CliError;

/// The credential files of a cluster. All members share one certificate, because they have the same address.
#[derive(Debug)]
pub(super) struct DevCredentials {
    ca_file: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    token: PathBuf,
    /// Written last: if it exists, so do the others.
    auth_file: PathBuf,
}

impl DevCredentials {
    /// Names the files of the cluster in this data path.
    pub(super) fn new(data_path: &Path) -> DevCredentials {
        let dir = data_path.join("credentials");
        DevCredentials {
            ca_file: dir.join("ca.crt"),
            certificate: dir.join("members.crt"),
            key: dir.join("members.key"),
            token: dir.join("token"),
            auth_file: dir.join("auth.toml"),
        }
    }

    /// Creates the files, unless an earlier start created them.
    pub(super) fn create_if_missing(&self) -> Result<(), CliError> {
        let directory = self.auth_file.with_file_name("");
        let mut new_directories = private_files::NewDirectories::default();
        new_directories.create(&directory)?;
        let _lock = private_files::lock_directory(&directory);
        if self.auth_file.exists() {
            return Ok(());
        }
        // The CA's key is not stored, so the certificate cannot be renewed.
        let (authority, ca) = Authority::generate()?;
        let issued = authority.issue("raftlookupd dev", &[HOST, "localhost"], CA_LIFETIME)?;
        let token = token::generate("dev", &token::ALL_SCOPES, None);
        let auth_file = format!("anonymous = [\"nsqd\"]\n{}", token.entry);
        private_files::write_all(&[
            (self.ca_file.clone(), ca.certificate),
            (self.certificate.clone(), issued.certificate),
            (self.key.clone(), issued.key),
            (self.token.clone(), token.secret + "\n"),
            (self.auth_file.clone(), auth_file),
        ])
    }

    /// The flags of a member.
    pub(super) fn member_flags(&self, https_port: u16) -> Vec<String> {
        let files = [
            ("peer-tls-cert", &self.certificate),
            ("peer-tls-key", &self.key),
            ("peer-tls-root-ca-file", &self.ca_file),
            ("tls-cert", &self.certificate),
            ("tls-key", &self.key),
            ("auth-file", &self.auth_file),
        ];
        let mut flags = files
            .map(|(flag, file)| format!("--{flag}={}", file.display()))
            .to_vec();
        flags.push(format!("--https-address={HOST}:{https_port}"));
        flags
    }

    /// The token for this command's own requests.
    pub(super) fn load_token(&self) -> Option<Token> {
        Token::load(Some(&self.token)).ok().flatten()
    }

    /// Commands to try, given the program and the members' HTTPS addresses.
    pub(super) fn example_commands(&self, program: &Path, addresses: &[String]) -> String {
        let [program, ca, token] = [program, &self.ca_file, &self.token]
            .map(|path| shell_quote(&path.display().to_string()));
        let last = addresses.last().map_or("", String::as_str);
        let all = addresses.join(",");
        format!(
            "curl --cacert {ca} -H \"Authorization: Bearer $(cat {token})\" '{last}/lookup?topic=orders'\n    \
             {program} status --endpoints={all} --ca-file={ca} --token-file={token}\n"
        )
    }
}
