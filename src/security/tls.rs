//! Builds rustls configurations from the contents of certificate and key files.
//!
//! A command that talks to the member on this machine pins the member's certificate, and ignores its name and issuer.

use std::fmt::Display;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::security::watched::Loaded;
use crate::security::x509::expiry;

/// The configurations for connections between members: `client` for outgoing connections, `server` for incoming ones.
#[derive(Debug, Clone)]
pub(super) struct PeerTls {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

/// Builds the configurations for connections between members, from a certificate, its key, and the CAs that issue the
/// members' certificates.
pub(super) fn for_peers(files: &[Vec<u8>]) -> Result<Loaded<PeerTls>, String> {
    let [certificate, key_file, ca] = files else {
        return Err("a certificate, a key and a CA are required".into());
    };
    let own = chain(certificate)?;
    let issuers = chain(ca).map_err(of_ca)?;
    let expiries = [(0, earliest(&own)), (2, latest(&issuers))];
    let trusted = Arc::new(authorities(&issuers).map_err(of_ca)?);
    let private = || key(key_file).map_err(of_key);
    let provider = provider();

    let clients = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider.clone())
        .build()
        .map_err(text)?;
    check_own(&*clients, &own)?;
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(text)?
        .with_client_cert_verifier(clients)
        .with_single_cert(own.clone(), private()?)
        .map_err(text)?;
    forget_sessions(&mut server);

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(text)?
        .with_root_certificates(trusted)
        .with_client_auth_cert(own, private()?)
        .map_err(text)?;
    client.resumption = Resumption::disabled();
    Ok(Loaded {
        value: PeerTls {
            client: Arc::new(client),
            server: Arc::new(server),
        },
        expiries: known(expiries),
        warning: None,
    })
}

/// Checks that the other members, which trust the same CAs, will accept this certificate. The validity period is not
/// checked, because the result would depend on their clocks.
fn check_own(members: &dyn ClientCertVerifier, own: &Chain) -> Result<(), String> {
    use CertificateError as E;
    let Some((first, others)) = own.split_first() else {
        return Ok(());
    };
    match members.verify_client_cert(first, others, UnixTime::now()) {
        Ok(_) => Ok(()),
        Err(Error::InvalidCertificate(
            E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. },
        )) => Ok(()),
        Err(error) => Err(format!(
            "the other members would refuse this certificate: it must be issued by the CA in the CA file, and \
             be valid for clients ({error})"
        )),
    }
}

/// Builds the configuration for HTTPS and for V1 over TLS, from a certificate and its key. With a third file, clients
/// need a certificate from one of the CAs in that file.
pub(super) fn for_clients(files: &[Vec<u8>]) -> Result<Loaded<Arc<ServerConfig>>, String> {
    let [certificate, key_file, ca @ ..] = files else {
        return Err("a certificate and a key are required".into());
    };
    let own = chain(certificate)?;
    let mut expiries = vec![(0, earliest(&own))];
    let provider = provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(text)?;
    let builder = match ca.first() {
        Some(ca) => {
            let issuers = chain(ca).map_err(of_ca)?;
            expiries.push((2, latest(&issuers)));
            let trusted = Arc::new(authorities(&issuers).map_err(of_ca)?);
            let clients = WebPkiClientVerifier::builder_with_provider(trusted, provider);
            builder.with_client_cert_verifier(clients.build().map_err(text)?)
        }
        None => builder.with_no_client_auth(),
    };
    let private = key(key_file).map_err(of_key)?;
    let mut config = builder.with_single_cert(own, private).map_err(text)?;
    if !ca.is_empty() {
        forget_sessions(&mut config);
    }
    Ok(Loaded {
        value: Arc::new(config),
        expiries: known(expiries),
        warning: None,
    })
}

/// Builds the configuration of a command that talks to members, from the trusted CAs, which plain HTTP does not need,
/// and from an optional client certificate with its key.
pub(crate) fn for_commands(
    ca: Option<&[u8]>,
    identity: Option<(&[u8], &[u8])>,
) -> Result<ClientConfig, String> {
    let mut trusted = RootCertStore::empty();
    if let Some(ca) = ca {
        // The system's list may have old certificates that cannot be parsed.
        let (valid, _) = trusted.add_parsable_certificates(chain(ca).map_err(of_ca)?);
        if valid == 0 {
            return Err(of_ca("it has no valid certificate".into()));
        }
    }
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .with_root_certificates(trusted);
    match identity {
        Some((certificate, private)) => {
            let (own, private) = (chain(certificate)?, key(private).map_err(of_key)?);
            builder.with_client_auth_cert(own, private).map_err(text)
        }
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Builds the configuration of a command that talks to the member on this machine, from the member's own certificate
/// and key. The command presents the same certificate if the member requires a client certificate.
pub(crate) fn for_own_member(
    certificate: &[u8],
    private: Option<&[u8]>,
) -> Result<ClientConfig, String> {
    let own = chain(certificate)?;
    let first = own.first().cloned();
    let provider = provider();
    let pinned = Pinned {
        certificate: first.ok_or("it has no certificate")?,
        provider: provider.clone(),
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned));
    match private {
        Some(private) => {
            let private = key(private).map_err(of_key)?;
            builder.with_client_auth_cert(own, private).map_err(text)
        }
        None => Ok(builder.with_no_client_auth()),
    }
}

/// ring lacks post-quantum algorithms, but rustls' other provider takes minutes to build, and needs cmake.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A resumed session would not verify the client's certificate again, which may have expired.
fn forget_sessions(config: &mut ServerConfig) {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
}

/// When a chain becomes invalid.
fn earliest(chain: &Chain) -> Option<u64> {
    chain.iter().filter_map(expiry).min()
}

/// When the last CA expires. During a rotation, the file may still contain the previous CA.
fn latest(chain: &Chain) -> Option<u64> {
    chain.iter().filter_map(expiry).max()
}

fn known(expiries: impl IntoIterator<Item = (usize, Option<u64>)>) -> Vec<(usize, u64)> {
    expiries
        .into_iter()
        .filter_map(|(at, time)| Some((at, time?)))
        .collect()
}

fn of_ca(reason: String) -> String {
    format!("the CA file: {reason}")
}

fn of_key(reason: String) -> String {
    format!("the key file: {reason}")
}

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Accepts only the server that has this certificate and its key.
#[derive(Debug)]
pub(super) struct Pinned {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if *shown == self.certificate {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Certificates, each followed by that of its issuer.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// Parses a certificate and those of its issuers.
pub(crate) fn chain(pem: &[u8]) -> Result<Chain, String> {
    let certificates: Result<Chain, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => {
            Err("it has no certificate: it must be a PEM file with a CERTIFICATE block".into())
        }
        Ok(certificates) => Ok(certificates),
        // The library's errors may quote a line, and the private key may be in the same file.
        Err(_) => Err(
            "it is not a valid PEM file: check its line breaks, and its BEGIN and END lines".into(),
        ),
    }
}

/// Parses a private key.
/// Errors do not quote the text.
pub(crate) fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    // The library's errors may quote a line.
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| "it has no private key: it must be a PEM file, without a password".into())
}

/// Builds a trust store from these CA certificates.
pub(crate) fn authorities(certificates: &Chain) -> Result<RootCertStore, String> {
    let mut store = RootCertStore::empty();
    for (at, certificate) in certificates.iter().enumerate() {
        let added = store.add(certificate.clone());
        added.map_err(|error| format!("certificate {} is invalid: {error}", at + 1))?;
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn wrong_files() {
        let pair = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["a".into()]).unwrap();
        let certificate = params.self_signed(&pair).unwrap().pem();
        assert_eq!(chain(certificate.as_bytes()).unwrap().len(), 1);
        assert!(key(pair.serialize_pem().as_bytes()).is_ok());
        for text in ["", "text", &pair.serialize_pem()] {
            let said = chain(text.as_bytes()).unwrap_err();
            assert!(said.contains("PEM"), "{said}");
        }
        for text in ["", "text", &certificate] {
            assert!(key(text.as_bytes()).is_err());
        }
    }
}
