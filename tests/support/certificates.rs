//! Issues certificates for tests, and opens TLS connections.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// A certificate authority, whose certificate is in a file.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: PathBuf,
    pub file: PathBuf,
}

/// The paths of a certificate and its private key.
#[derive(Debug, Clone)]
pub struct Issued {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    pub fn new(folder: &Path, name: &str) -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let file = folder.join(format!("{name}.pem"));
        std::fs::write(&file, issuer.pem()).unwrap();
        Authority {
            issuer,
            folder: folder.into(),
            file,
        }
    }

    /// Issues a certificate for 127.0.0.1.
    pub fn issue(&self, name: &str) -> Issued {
        self.issue_for(name, "127.0.0.1", 2100)
    }

    /// Issues a certificate for this host that expires at the start of this year. Overwrites the files of an earlier
    /// certificate with the same name.
    pub fn issue_for(&self, name: &str, host: &str, until: i32) -> Issued {
        let mut params = CertificateParams::new(vec![host.to_string()]).unwrap();
        params.not_after = date_time_ymd(until, 1, 1);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let pair = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&pair, &self.issuer).unwrap();
        let issued = Issued {
            certificate: self.folder.join(format!("{name}.crt")),
            key: self.folder.join(format!("{name}.key")),
        };
        std::fs::write(&issued.certificate, certificate.pem()).unwrap();
        std::fs::write(&issued.key, pair.serialize_pem()).unwrap();
        issued
    }

    /// Returns the configuration of a client that trusts this authority and presents this client certificate.
    pub fn client(&self, identity: Option<&Issued>) -> Arc<ClientConfig> {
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
            Some(issued) => {
                let certificate = CertificateDer::from_pem_file(&issued.certificate).unwrap();
                let key = PrivateKeyDer::from_pem_file(&issued.key).unwrap();
                builder
                    .with_client_auth_cert(vec![certificate], key)
                    .unwrap()
            }
        })
    }
}

impl Issued {
    /// Returns the flags that make a member use this certificate for peer connections.
    pub fn for_peers(&self, ca: &Path) -> [String; 3] {
        [
            format!("--peer-tls-cert={}", self.certificate.display()),
            format!("--peer-tls-key={}", self.key.display()),
            format!("--peer-tls-root-ca-file={}", ca.display()),
        ]
    }

    /// Returns the flags that make a member use this certificate for client connections.
    pub fn for_clients(&self) -> [String; 2] {
        [
            format!("--tls-cert={}", self.certificate.display()),
            format!("--tls-key={}", self.key.display()),
        ]
    }
}

/// A TLS connection.
pub type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Connects to a port. The handshake takes place with the first read or write.
pub fn connect(port: u16, config: &Arc<ClientConfig>) -> TlsStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let patience = Some(Duration::from_secs(10));
    stream.set_read_timeout(patience).unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    StreamOwned::new(ClientConnection::new(config.clone(), name).unwrap(), stream)
}
