//! Decides which certificates are accepted in the cases for which the verifiers of rustls do not suffice.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use crate::security::pem::TrustedCas;
use crate::security::x509::check_validity;

/// The servers that a command accepts.
#[derive(Debug)]
pub(super) enum TrustedServers {
    /// Those whose certificate was issued by one of these certificates, or is one of them, as in Go and curl. rustls
    /// alone refuses the self-signed certificate of `openssl req -x509`, because that is marked as a CA.
    IssuedBy(TrustedCas),
    /// The same for the system's CAs. Most nsqds use no TLS, so the long list is parsed only at the first handshake.
    IssuedBySystem {
        bundle: Vec<u8>,
        parsed: OnceLock<TrustedCas>,
    },
    /// Any server. This is for a probe of the member on this machine, which sends nothing confidential. That member may
    /// have kept another certificate than the one in its file.
    Any,
}

impl TrustedServers {
    /// Returns `None` if any server is accepted.
    fn cas(&self) -> Option<&TrustedCas> {
        match self {
            TrustedServers::IssuedBy(cas) => Some(cas),
            // Without usable CAs, the handshake fails for an unknown issuer.
            TrustedServers::IssuedBySystem { bundle, parsed } => {
                Some(parsed.get_or_init(|| {
                    TrustedCas::parse(bundle).unwrap_or_else(|_| TrustedCas::none())
                }))
            }
            TrustedServers::Any => None,
        }
    }
}

/// Verifies the servers that a command talks to.
#[derive(Debug)]
pub(super) struct CommandVerifier {
    pub(super) trusted: TrustedServers,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
    pub(super) wrong_names: WrongNames,
}

/// What the error for a certificate with other names says about these names.
#[derive(Debug, Clone, Copy)]
pub(super) enum WrongNames {
    Quote,
    Omit,
}

/// A self-signed certificate that is marked as a CA would be accepted if it were trusted, so the mark is not its defect.
fn distrust_self_signed(error: Error) -> Error {
    match &error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause)))
            if matches!(cause.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            CertificateError::UnknownIssuer.into()
        }
        _ => error,
    }
}

impl ServerCertVerifier for CommandVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(TrustedCas {
            roots,
            certificates,
        }) = self.trusted.cas()
        {
            let parsed = ParsedCertificate::try_from(presented)?;
            if certificates.contains(presented) {
                check_validity(presented, now)?;
            } else {
                let algorithms = self.algorithms.all;
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    roots,
                    intermediates,
                    now,
                    algorithms,
                )
                .map_err(distrust_self_signed)?;
            }
            verify_server_name(&parsed, name).map_err(|error| match self.wrong_names {
                WrongNames::Quote => error,
                WrongNames::Omit => CertificateError::NotValidForName.into(),
            })?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies the clients on the member's own machine. It also accepts the member's own certificate, because
/// `raftlookupd health` has no other one in a container. The client must still prove that it has the key.
#[derive(Debug)]
pub(super) struct LocalClientVerifier {
    pub(super) own: CertificateDer<'static>,
    pub(super) others: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for LocalClientVerifier {
    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if *presented == self.own {
            return Ok(ClientCertVerified::assertion());
        }
        self.others
            .verify_client_cert(presented, intermediates, now)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.others.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.others
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.others
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.others.supported_verify_schemes()
    }
}
