//! Builds rustls configurations from the contents of certificate and key files.
//!
//! A member checks its own certificate as the other end will. What a defect leads to depends on whether there is a
//! previous certificate to keep:
//!
//! | defect | at the start | at a reload |
//! |---|---|---|
//! | a block of the files cannot be parsed, or the key does not match | error | error |
//! | peers: issued by another CA, or not valid for clients | error | error |
//! | expired, or not valid yet | warning | error |
//! | peers: not valid for servers | warning | error |
//! | peers: not valid for this member's host | warning | error, unless the previous one was not either |

use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DEFAULT_VERSIONS, Error, ServerConfig, SupportedProtocolVersion,
};

use crate::security::chain::Expiries;
use crate::security::describe::describe_own_error;
use crate::security::pem::{Authorities, Identity, TrustedCas};
pub(crate) use crate::security::pem::{TlsFile, TlsFileError};
use crate::security::reload::Loaded;
use crate::security::system_cas::default_cas;
use crate::security::verifiers::{
    CommandVerifier, LocalClientVerifier, TrustedServers, WrongNames,
};
use crate::security::x509::check_validity;

/// The configurations for connections between members: `client` for outgoing connections, `server` for incoming ones.
#[derive(Debug, Clone)]
pub(super) struct PeerTlsConfig {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

/// Builds the configurations for connections between members, from a certificate, its key, and the CAs that issue the
/// members' certificates. `host` is the name that the other members probably dial, if it can be in a certificate.
pub(super) fn peer_config(
    files: &[Vec<u8>],
    host: Option<&ServerName<'_>>,
    previous: Option<&PeerTlsConfig>,
    now: UnixTime,
) -> Result<Loaded<PeerTlsConfig>, TlsFileError> {
    use CertificateError as E;
    let [certificate_file, key_file, ca_file] = files else {
        return Err(TlsFile::Ca.error("a certificate, a key and a CA are required"));
    };
    let provider = crypto_provider();
    let identity = Identity::parse(certificate_file, key_file, &provider)?;
    let authorities = Authorities::parse(ca_file)?;
    let client_verifier = client_verifier(&authorities)?;
    let server_verifier =
        WebPkiServerVerifier::builder_with_provider(authorities.roots.clone(), provider.clone())
            .build()
            .map_err(|error| TlsFile::Ca.error(error))?;

    // The other members have the same CAs, and see this certificate at both ends of a connection.
    let (own, intermediates) = (&identity.certificate, &identity.intermediates);
    let refusal = |error: &Error| {
        let reason = describe_own_error(error);
        format!("the other members would refuse this certificate: {reason}")
    };
    if let Err(error) = client_verifier.verify_client_cert(own, intermediates, now)
        && !matches!(
            error,
            Error::InvalidCertificate(E::ExpiredContext { .. } | E::NotValidYetContext { .. })
        )
    {
        return Err(TlsFile::Certificate.error(refusal(&error)));
    }
    let placeholder = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let defect = server_verifier
        .verify_server_cert(own, intermediates, host.unwrap_or(&placeholder), &[], now)
        .err();
    let lacks_host = matches!(
        defect,
        Some(Error::InvalidCertificate(E::NotValidForNameContext { .. }))
    );
    // The peers may dial another name, so a certificate that never had the host must remain renewable. An unchanged
    // certificate must not hold back a new CA file.
    let is_tolerated = previous.is_none_or(|previous| {
        let was_for_host = host.is_some_and(|host| has_name(&previous.certificate, host));
        (lacks_host && !was_for_host)
            || (previous.certificate == *own && check_validity(own, now).is_err())
    });
    let warning = warn_or_refuse(defect.as_ref().map(refusal), is_tolerated)?;

    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| TlsFile::Certificate.error(error))?
        .with_webpki_verifier(server_verifier)
        .with_client_cert_resolver(identity.resolver.clone());
    client.resumption = Resumption::disabled();
    let value = PeerTlsConfig {
        client: Arc::new(client),
        server: build_server(&identity, Some(client_verifier), &[&TLS13])?,
        certificate: own.clone(),
    };
    let expiries = Expiries::find(&identity, Some(&authorities), &provider, now);
    Ok(Loaded {
        value,
        expiries: by_file_index(expiries),
        warning,
    })
}

/// Whether a certificate names this host, whatever its validity.
fn has_name(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.is_ok_and(|parsed| verify_server_name(&parsed, host).is_ok())
}

/// The configurations for HTTPS and for V1 over TLS.
#[derive(Debug, Clone)]
pub(super) struct ServerTlsConfig {
    /// For clients on other machines.
    pub(super) remote: Arc<ServerConfig>,
    /// For clients on this machine: see [`LocalClientVerifier`].
    pub(super) local: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

/// Builds the configurations for clients, from a certificate and its key. With a third file, clients need a certificate
/// from one of the CAs in that file.
pub(super) fn server_config(
    files: &[Vec<u8>],
    previous: Option<&ServerTlsConfig>,
    now: UnixTime,
) -> Result<Loaded<ServerTlsConfig>, TlsFileError> {
    let [certificate_file, key_file, ca_file @ ..] = files else {
        return Err(TlsFile::Key.error("a certificate and a key are required"));
    };
    let provider = crypto_provider();
    let identity = Identity::parse(certificate_file, key_file, &provider)?;
    let authorities = ca_file
        .first()
        .map(|file| Authorities::parse(file))
        .transpose()?;
    // Which names the clients dial, and which CAs they trust, is unknown.
    let defect = check_validity(&identity.certificate, now).err();
    let defect = defect.map(|error| {
        let reason = describe_own_error(&error);
        format!("clients would refuse this certificate: {reason}")
    });
    // An unchanged certificate must not hold back a new CA file.
    let is_tolerated = previous.is_none_or(|previous| previous.certificate == identity.certificate);
    let warning = warn_or_refuse(defect, is_tolerated)?;

    let remote = authorities.as_ref().map(client_verifier).transpose()?;
    let local = remote.clone().map(|others| -> Arc<dyn ClientCertVerifier> {
        let own = identity.certificate.clone();
        Arc::new(LocalClientVerifier { own, others })
    });
    let value = ServerTlsConfig {
        remote: build_server(&identity, remote, DEFAULT_VERSIONS)?,
        local: build_server(&identity, local, DEFAULT_VERSIONS)?,
        certificate: identity.certificate.clone(),
    };
    let expiries = Expiries::find(&identity, authorities.as_ref(), &provider, now);
    Ok(Loaded {
        value,
        expiries: by_file_index(expiries),
        warning,
    })
}

fn warn_or_refuse(
    defect: Option<String>,
    is_tolerated: bool,
) -> Result<Option<String>, TlsFileError> {
    match defect {
        Some(defect) if !is_tolerated => Err(TlsFile::Certificate.error(defect)),
        warning => Ok(warning),
    }
}

fn client_verifier(authorities: &Authorities) -> Result<Arc<dyn ClientCertVerifier>, TlsFileError> {
    WebPkiClientVerifier::builder_with_provider(authorities.roots.clone(), crypto_provider())
        .build()
        .map_err(|error| TlsFile::Ca.error(error))
}

/// Without a verifier, clients need no certificate.
fn build_server(
    identity: &Identity,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<Arc<ServerConfig>, TlsFileError> {
    let verifies_clients = verifier.is_some();
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(versions)
        .map_err(|error| TlsFile::Certificate.error(error))?
        .with_client_cert_verifier(verifier.unwrap_or_else(WebPkiClientVerifier::no_client_auth))
        .with_cert_resolver(identity.resolver.clone());
    if verifies_clients {
        // A resumed session would not verify the client's certificate again, which may have expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

/// The files are the certificate, the key and the CA file.
fn by_file_index(expiries: Expiries) -> Vec<(usize, Range<u64>)> {
    [(0, expiries.certificate), (2, expiries.ca)]
        .into_iter()
        .filter_map(|(index, expiry)| Some((index, expiry?)))
        .collect()
}

/// The contents of a client certificate's file and of its key file.
pub(crate) type IdentityFiles = (Vec<u8>, Vec<u8>);

/// Builds the configuration of a command that talks to members, from the trusted CAs, which plain HTTP does not need,
/// and from an optional client certificate.
pub(crate) fn cli_client_config(
    ca_file: Option<&[u8]>,
    identity: Option<IdentityFiles>,
) -> Result<ClientConfig, TlsFileError> {
    let cas = ca_file.map_or(Ok(TrustedCas::none()), TrustedCas::parse)?;
    build_cli_client(TrustedServers::IssuedBy(cas), identity, WrongNames::Quote)
}

/// Builds the configuration for requests to nsqds. Without a CA file, it trusts the system's CAs, if there are any.
pub(crate) fn nsqd_client_config(
    ca_file: Option<&[u8]>,
    identity: Option<IdentityFiles>,
) -> Result<ClientConfig, TlsFileError> {
    build_cli_client(trusted_nsqds(ca_file)?, identity, WrongNames::Quote)
}

fn trusted_nsqds(ca_file: Option<&[u8]>) -> Result<TrustedServers, TlsFileError> {
    Ok(match ca_file {
        Some(file) => TrustedServers::IssuedBy(TrustedCas::parse(file)?),
        None => TrustedServers::IssuedBySystem {
            bundle: default_cas().unwrap_or_default(),
            parsed: OnceLock::new(),
        },
    })
}

/// Builds the configuration for a member's requests to nsqds, from the CAs and from an optional certificate with its key.
/// Also returns when that certificate expires.
pub(super) fn repair_client_config(
    ca_file: Option<&[u8]>,
    identity: Option<IdentityFiles>,
    now: UnixTime,
) -> Result<Loaded<ClientConfig>, TlsFileError> {
    let provider = crypto_provider();
    let mut expiries = Vec::new();
    if let Some((certificate_file, key_file)) = &identity {
        let identity = Identity::parse(certificate_file, key_file, &provider)?;
        expiries = by_file_index(Expiries::find(&identity, None, &provider, now));
    }
    // The server may be no nsqd, and whoever has aimed this member at it can read the error.
    let config = build_cli_client(trusted_nsqds(ca_file)?, identity, WrongNames::Omit)?;
    Ok(Loaded {
        expiries,
        ..Loaded::new(config)
    })
}

/// Describes the blocks of a CA file that [`cli_client_config`] skips.
pub(crate) fn skipped_ca_blocks(ca_file: &[u8]) -> Vec<TlsFileError> {
    TrustedCas::skipped_blocks(ca_file)
}

/// Builds the configuration of a probe of the member on this machine, whose certificate is not verified.
pub(crate) fn local_probe_config(
    identity: Option<IdentityFiles>,
) -> Result<ClientConfig, TlsFileError> {
    build_cli_client(TrustedServers::Any, identity, WrongNames::Quote)
}

fn build_cli_client(
    trusted: TrustedServers,
    identity: Option<IdentityFiles>,
    wrong_names: WrongNames,
) -> Result<ClientConfig, TlsFileError> {
    let provider = crypto_provider();
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsFile::Certificate.error(error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(CommandVerifier {
            trusted,
            algorithms,
            wrong_names,
        }));
    Ok(match identity {
        Some((certificate_file, key_file)) => {
            let identity = Identity::parse(&certificate_file, &key_file, &provider)?;
            builder.with_client_cert_resolver(identity.resolver)
        }
        None => builder.with_no_client_auth(),
    })
}

/// ring lacks post-quantum algorithms, but rustls' other provider takes minutes to build, and needs cmake.
#[allow(deprecated)]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

#[cfg(test)]
mod tests;
