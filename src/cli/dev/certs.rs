//! Creates a CA, a certificate and a token for `raftlookupd dev --secure`, and shows how to use them.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};

use crate::cli::credentials::authorization;
use crate::cli::dev::HOST;
use crate::cli::output::shell_quote;
use crate::cli::token;
use crate::error::CliError;

/// The credential files of a cluster. All members share one certificate, because they have the same address.
#[derive(Debug)]
pub(super) struct DevCredentials {
    dir: PathBuf,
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
            dir,
        }
    }

    /// Creates the files, unless an earlier start created them.
    pub(super) fn create_if_missing(&self) -> Result<(), CliError> {
        if self.auth_file.exists() {
            return Ok(());
        }
        self.create().map_err(|reason| {
            let dir = self.dir.display();
            CliError::other(format!("cannot generate certificates in {dir}: {reason}"))
        })
    }

    fn create(&self) -> Result<(), Box<dyn std::error::Error>> {
        let mut params = certificate_params("raftlookupd dev CA", Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Its key is not stored, so it cannot issue more certificates.
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let mut params =
            certificate_params("raftlookupd dev", vec![HOST.into(), "localhost".into()])?;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &ca)?;
        let (token, entry) = token::with_all_scopes("dev");

        // Mode 0700: the directory holds the private key and the token.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;
        std::fs::write(&self.ca_file, ca.pem())?;
        std::fs::write(&self.certificate, certificate.pem())?;
        std::fs::write(&self.key, key.serialize_pem())?;
        std::fs::write(&self.token, token + "\n")?;
        std::fs::write(&self.auth_file, format!("anonymous = [\"nsqd\"]\n{entry}"))?;
        Ok(())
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

    /// The `Authorization` header for this command's own requests.
    pub(super) fn authorization(&self) -> Option<hyper::header::HeaderValue> {
        authorization(Some(&self.token)).ok().flatten()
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

/// The parameters of a certificate with this subject, for these hosts.
fn certificate_params(name: &str, hosts: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}
