//! Issues certificates for tests, and opens TLS connections.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// A certificate authority, whose certificate is in a file.
pub struct CertificateAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
    pub file: PathBuf,
}

/// The paths of a certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateAuthority {
    pub fn new(dir: &Path, name: &str) -> CertificateAuthority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let file = dir.join(format!("{name}.pem"));
        std::fs::write(&file, issuer.pem()).unwrap();
        CertificateAuthority {
            issuer,
            dir: dir.into(),
            file,
        }
    }

    /// Issues a certificate for 127.0.0.1.
    pub fn issue(&self, name: &str) -> CertificateFiles {
        self.issue_for(name, "127.0.0.1", 2100)
    }

    /// Issues a certificate for this host that expires at the start of this year. Overwrites the files of an earlier
    /// certificate with the same name.
    pub fn issue_for(&self, name: &str, host: &str, expiry_year: i32) -> CertificateFiles {
        let mut params = CertificateParams::new(vec![host.to_string()]).unwrap();
        params.not_after = date_time_ymd(expiry_year, 1, 1);
        self.sign(name, params)
    }

    /// Like [`issue`](Self::issue), but the certificate expires after this time.
    pub fn issue_short_lived(&self, name: &str, lifetime: Duration) -> CertificateFiles {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_string()]).unwrap();
        params.not_after = date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap() + lifetime;
        self.sign(name, params)
    }

    fn sign(&self, name: &str, mut params: CertificateParams) -> CertificateFiles {
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let pair = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&pair, &self.issuer).unwrap();
        let files = CertificateFiles {
            certificate: self.dir.join(format!("{name}.crt")),
            key: self.dir.join(format!("{name}.key")),
        };
        std::fs::write(&files.certificate, certificate.pem()).unwrap();
        std::fs::write(&files.key, pair.serialize_pem()).unwrap();
        files
    }

    /// Returns the configuration of a client that trusts this authority and presents this client certificate.
    pub fn client_config(&self, identity: Option<&CertificateFiles>) -> Arc<ClientConfig> {
        let mut trusted = RootCertStore::empty();
        trusted.add(self.issuer.der().clone()).unwrap();
        #[allow(deprecated)] // see src/security/tls.rs
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(trusted);
        Arc::new(match identity {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let certificate = CertificateDer::from_pem_file(&files.certificate).unwrap();
                let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
                builder
                    .with_client_auth_cert(vec![certificate], key)
                    .unwrap()
            }
        })
    }
}

impl CertificateFiles {
    /// Returns the flags that make a member use this certificate for peer connections.
    pub fn peer_tls_flags(&self, ca: &Path) -> [String; 3] {
        [
            format!("--peer-tls-cert={}", self.certificate.display()),
            format!("--peer-tls-key={}", self.key.display()),
            format!("--peer-tls-root-ca-file={}", ca.display()),
        ]
    }

    /// Returns the flags that make a member or an nsqd use this certificate for client connections.
    pub fn client_tls_flags(&self) -> [String; 2] {
        [
            format!("--tls-cert={}", self.certificate.display()),
            format!("--tls-key={}", self.key.display()),
        ]
    }
}

/// A TLS connection.
pub type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Connects to a port. The handshake takes place with the first read or write.
pub fn connect_tls(port: u16, config: &Arc<ClientConfig>) -> TlsStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let timeout = Some(Duration::from_secs(10));
    stream.set_read_timeout(timeout).unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    StreamOwned::new(ClientConnection::new(config.clone(), name).unwrap(), stream)
}
