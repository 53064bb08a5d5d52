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

use crate::security::reload::Loaded;
use crate::security::x509::expiry;

/// The configurations for connections between members: `client` for outgoing connections, `server` for incoming ones.
#[derive(Debug, Clone)]
pub(super) struct PeerTlsConfig {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
}

/// Builds the configurations for connections between members, from a certificate, its key, and the CAs that issue the
/// members' certificates.
pub(super) fn peer_config(files: &[Vec<u8>]) -> Result<Loaded<PeerTlsConfig>, String> {
    let [certificate, key_file, ca] = files else {
        return Err("a certificate, a key and a CA are required".into());
    };
    let own = parse_chain(certificate)?;
    let issuers = parse_chain(ca).map_err(ca_file_error)?;
    let expiries = [(0, earliest_expiry(&own)), (2, latest_expiry(&issuers))];
    let trusted = Arc::new(root_store(&issuers).map_err(ca_file_error)?);
    let private_key = || parse_private_key(key_file).map_err(key_file_error);
    let provider = crypto_provider();

    let verifier = WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider.clone())
        .build()
        .map_err(error_to_string)?;
    verify_own_certificate(&*verifier, &own)?;
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(error_to_string)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(own.clone(), private_key()?)
        .map_err(error_to_string)?;
    disable_resumption(&mut server);

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(error_to_string)?
        .with_root_certificates(trusted)
        .with_client_auth_cert(own, private_key()?)
        .map_err(error_to_string)?;
    client.resumption = Resumption::disabled();
    Ok(Loaded {
        value: PeerTlsConfig {
            client: Arc::new(client),
            server: Arc::new(server),
        },
        expiries: known_expiries(expiries),
        warning: None,
    })
}

/// Checks that the other members, which trust the same CAs, will accept this certificate. The validity period is not
/// checked, because the result would depend on their clocks.
fn verify_own_certificate(
    verifier: &dyn ClientCertVerifier,
    own: &CertChain,
) -> Result<(), String> {
    use CertificateError as E;
    let Some((first, others)) = own.split_first() else {
        return Ok(());
    };
    match verifier.verify_client_cert(first, others, UnixTime::now()) {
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
pub(super) fn server_config(files: &[Vec<u8>]) -> Result<Loaded<Arc<ServerConfig>>, String> {
    let [certificate, key_file, ca @ ..] = files else {
        return Err("a certificate and a key are required".into());
    };
    let own = parse_chain(certificate)?;
    let mut expiries = vec![(0, earliest_expiry(&own))];
    let provider = crypto_provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(error_to_string)?;
    let builder = match ca.first() {
        Some(ca) => {
            let issuers = parse_chain(ca).map_err(ca_file_error)?;
            expiries.push((2, latest_expiry(&issuers)));
            let trusted = Arc::new(root_store(&issuers).map_err(ca_file_error)?);
            let verifier = WebPkiClientVerifier::builder_with_provider(trusted, provider);
            builder.with_client_cert_verifier(verifier.build().map_err(error_to_string)?)
        }
        None => builder.with_no_client_auth(),
    };
    let private_key = parse_private_key(key_file).map_err(key_file_error)?;
    let mut config = builder
        .with_single_cert(own, private_key)
        .map_err(error_to_string)?;
    if !ca.is_empty() {
        disable_resumption(&mut config);
    }
    Ok(Loaded {
        value: Arc::new(config),
        expiries: known_expiries(expiries),
        warning: None,
    })
}

/// Builds the configuration of a command that talks to members, from the trusted CAs, which plain HTTP does not need,
/// and from an optional client certificate with its key.
pub(crate) fn cli_client_config(
    ca: Option<&[u8]>,
    identity: Option<(&[u8], &[u8])>,
) -> Result<ClientConfig, String> {
    let mut trusted = RootCertStore::empty();
    if let Some(ca) = ca {
        // The system's list may have old certificates that cannot be parsed.
        let (valid, _) = trusted.add_parsable_certificates(parse_chain(ca).map_err(ca_file_error)?);
        if valid == 0 {
            return Err(ca_file_error("it has no valid certificate".into()));
        }
    }
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(error_to_string)?
        .with_root_certificates(trusted);
    match identity {
        Some((certificate, private_key)) => {
            let (own, private_key) = (
                parse_chain(certificate)?,
                parse_private_key(private_key).map_err(key_file_error)?,
            );
            builder
                .with_client_auth_cert(own, private_key)
                .map_err(error_to_string)
        }
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Builds the configuration of a command that talks to the member on this machine, from the member's own certificate
/// and key. The command presents the same certificate if the member requires a client certificate.
pub(crate) fn local_member_client_config(
    certificate: &[u8],
    private_key: Option<&[u8]>,
) -> Result<ClientConfig, String> {
    let own = parse_chain(certificate)?;
    let first = own.first().cloned();
    let provider = crypto_provider();
    let pinned = PinnedCertVerifier {
        certificate: first.ok_or("it has no certificate")?,
        provider: provider.clone(),
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(error_to_string)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(pinned));
    match private_key {
        Some(private_key) => {
            let private_key = parse_private_key(private_key).map_err(key_file_error)?;
            builder
                .with_client_auth_cert(own, private_key)
                .map_err(error_to_string)
        }
        None => Ok(builder.with_no_client_auth()),
    }
}

/// ring lacks post-quantum algorithms, but rustls' other provider takes minutes to build, and needs cmake.
#[allow(deprecated)]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A resumed session would not verify the client's certificate again, which may have expired.
fn disable_resumption(config: &mut ServerConfig) {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
}

/// When a chain becomes invalid.
fn earliest_expiry(chain: &CertChain) -> Option<u64> {
    chain.iter().filter_map(expiry).min()
}

/// When the last CA expires. During a rotation, the file may still contain the previous CA.
fn latest_expiry(chain: &CertChain) -> Option<u64> {
    chain.iter().filter_map(expiry).max()
}

fn known_expiries(expiries: impl IntoIterator<Item = (usize, Option<u64>)>) -> Vec<(usize, u64)> {
    expiries
        .into_iter()
        .filter_map(|(at, time)| Some((at, time?)))
        .collect()
}

fn ca_file_error(reason: String) -> String {
    format!("the CA file: {reason}")
}

fn key_file_error(reason: String) -> String {
    format!("the key file: {reason}")
}

fn error_to_string(error: impl Display) -> String {
    error.to_string()
}

/// Accepts only the server that has this certificate and its key.
#[derive(Debug)]
pub(super) struct PinnedCertVerifier {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCertVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if *presented == self.certificate {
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
pub(crate) type CertChain = Vec<CertificateDer<'static>>;

/// Parses a certificate and those of its issuers.
pub(crate) fn parse_chain(pem: &[u8]) -> Result<CertChain, String> {
    let certificates: Result<CertChain, _> = CertificateDer::pem_slice_iter(pem).collect();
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
pub(crate) fn parse_private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    // The library's errors may quote a line.
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| "it has no private key: it must be a PEM file, without a password".into())
}

/// Builds a trust store from these CA certificates.
pub(crate) fn root_store(certificates: &CertChain) -> Result<RootCertStore, String> {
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
    fn rejects_files_of_the_wrong_kind() {
        let pair = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["a".into()]).unwrap();
        let certificate = params.self_signed(&pair).unwrap().pem();
        assert_eq!(parse_chain(certificate.as_bytes()).unwrap().len(), 1);
        assert!(parse_private_key(pair.serialize_pem().as_bytes()).is_ok());
        for text in ["", "text", &pair.serialize_pem()] {
            let error = parse_chain(text.as_bytes()).unwrap_err();
            assert!(error.contains("PEM"), "{error}");
        }
        for text in ["", "text", &certificate] {
            assert!(parse_private_key(text.as_bytes()).is_err());
        }
    }
}
