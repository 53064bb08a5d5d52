//! Issues the members' certificates from the CA in the cluster's directory, unless the members use another CA.

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::UnixTime;

use crate::cli::commands::init::directory::ClusterDirectory;
use crate::cli::commands::init::file;
use crate::cli::commands::init::members::{Member, parse_host};
use crate::cli::output::print_note;
use crate::cli::secrets::authority::{Authority, is_generated_ca};
use crate::cli::secrets::private_files::PrivateFile;
use crate::error::CliError;
use crate::security::describe::format_time;
use crate::security::issuers::TrustedCa;

/// The names in every member's certificate. The first is for proxies such as nginx, which verify one name for a group of
/// servers.
const SHARED_HOSTS: [&str; 4] = ["raftlookupd.internal", "localhost", "127.0.0.1", "::1"];

pub(super) struct Issuer<'a> {
    directory: &'a ClusterDirectory,
    authority: Authority,
    ca_file: String,
    /// When the CA that issues the certificates expires.
    ca_expiry: UnixTime,
    /// The CAs in `ca_file`. There are two while one replaces the other.
    cas: Vec<TrustedCa>,
    lifetime: Duration,
}

impl<'a> Issuer<'a> {
    pub(super) fn new(
        directory: &'a ClusterDirectory,
        authority: Authority,
        ca_file: String,
        lifetime: Duration,
    ) -> Result<Self, CliError> {
        let cas = TrustedCa::parse_all(&ca_file).map_err(|reason| {
            CliError::other(reason).context(directory.path(file::CA).display())
        })?;
        // The CA's key may have been kept elsewhere, and mixed up with that of another cluster.
        let sample = authority.issue("sample", &SHARED_HOSTS, lifetime)?;
        let issuers = cas.iter().filter(|ca| ca.has_signed(&sample.certificate));
        let Some(ca_expiry) = issuers.map(|ca| ca.not_after).max() else {
            return Err(CliError::other(format!(
                "{} is not the key of a CA that init has written to {}, so the members would refuse its certificates",
                directory.path(file::CA_KEY).display(),
                directory.path(file::CA).display()
            )));
        };
        Ok(Issuer {
            ca_expiry,
            directory,
            authority,
            ca_file,
            cas,
            lifetime,
        })
    }

    /// Continues with the CA of an earlier run.
    pub(super) fn load(
        directory: &'a ClusterDirectory,
        members: &[Member],
        lifetime: Duration,
    ) -> Result<Self, CliError> {
        let authority = Authority::from_key(&directory.read(file::CA_KEY)?).map_err(|error| {
            CliError::other(error.to_string()).context(directory.path(file::CA_KEY).display())
        })?;
        let issuer = Issuer::new(directory, authority, directory.read(file::CA)?, lifetime)?;
        // Also the members whose files stay, because they would refuse a newcomer.
        for member in members {
            issuer.check_no_other_ca(Path::new(&member.name))?;
        }
        Ok(issuer)
    }

    fn check_no_other_ca(&self, member: &Path) -> Result<(), CliError> {
        let refuse = |name, problem: &str| {
            Err(CliError::other(format!(
                "{} {problem} {}: see \"Use your own CA\" or \"Replace the CA\" in docs/security.md, or move the member's file away \
                 to let init replace it",
                self.directory.path(member).join(name).display(),
                self.directory.path(file::CA).display()
            )))
        };
        // Operators add their own CA to the top-level file too, so that commands trust it.
        let mut generated = self.cas.iter().filter(|ca| is_generated_ca(ca.name()));
        if let Some(certificate) = self
            .directory
            .read_if_present(member.join(file::CERTIFICATE))?
            && !certificate.is_empty()
            && !generated.any(|ca| ca.has_signed(&certificate))
        {
            return refuse(
                file::CERTIFICATE,
                "is not a certificate from the CA of init in",
            );
        }
        let ca_file = self.directory.read_if_present(member.join(file::CA))?;
        let trusted = ca_file.and_then(|text| TrustedCa::parse_all(&text).ok());
        // A generated CA that the top-level file lacks was retired.
        let would_be_lost = |ca: &TrustedCa| !is_generated_ca(ca.name()) && !self.cas.contains(ca);
        if trusted.iter().flatten().any(would_be_lost) {
            return refuse(file::CA, "contains a CA that is missing from");
        }
        Ok(())
    }

    /// Returns a member's new key and certificate, and its copy of the CA file.
    pub(super) fn issue(
        &self,
        member: &Member,
        broadcast_address: Option<&str>,
    ) -> Result<Vec<PrivateFile>, CliError> {
        let broadcast_host = broadcast_address.and_then(|address| {
            let warn = |reason: &String| print_note(&format!(
                "warning: the certificate of {} is not valid for its broadcast address {address:?}: {reason}", member.name
            ));
            parse_host(address).inspect_err(warn).ok()
        });
        let mut hosts = vec![member.host.as_str()];
        for host in broadcast_host.as_deref().into_iter().chain(SHARED_HOSTS) {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        let issued = self.authority.issue(&member.name, &hosts, self.lifetime)?;
        let path = self.directory.path(&member.name);
        Ok(vec![
            (path.join(file::CA), self.ca_file.clone()),
            (path.join(file::KEY), issued.key),
            (path.join(file::CERTIFICATE), issued.certificate),
        ])
    }

    /// A sentence that says how long the issued certificates can be used.
    pub(super) fn describe_expiry(&self) -> String {
        let now = UnixTime::now();
        let expiry = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + self.lifetime);
        if expiry < self.ca_expiry {
            return format!(
                "Each new certificate expires at {}. Run init with --renew before then.",
                format_time(expiry)
            );
        }
        let verb = if self.ca_expiry < now {
            "expired"
        } else {
            "expires"
        };
        format!(
            "The CA {verb} at {}, and its certificates with it: see \"Replace the CA\" in docs/security.md.",
            format_time(self.ca_expiry)
        )
    }
}
