//! Runs `raftlookupd init`: writes the files of a secure cluster, and later those of new members and new certificates.
//!
//! The directory is the command's only state, and operators may edit it. A member is a subdirectory with a
//! configuration file. Every check comes before the first write.
//!
//! - `members` (PURE) parses and checks names and hosts.
//! - `contents` (PURE) has the text of the files, and `steps` (PURE) the instructions that the command prints.
//! - `file` names the files, and `directory` reads those of an earlier run.
//! - `issuer` issues the certificates.

mod contents;
mod directory;
mod file;
mod issuer;
mod members;
mod steps;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftlookupd_raft::Networks;

use crate::auth::{Scope, hex};
use crate::cli::output::{print_note, print_text};
use crate::cli::secrets::authority::{Authority, CA_LIFETIME};
use crate::cli::secrets::private_files::{self, NewDirectories, PrivateFile};
use crate::cli::secrets::token;
use crate::error::{CliError, FailureKind};
use crate::text::durations::parse_duration_with_days;
use contents::ConfigFile;
use directory::ClusterDirectory;
use issuer::Issuer;
use members::{DEFAULT_BASE_PORT, Member, MemberSpec, Ports};

/// Writes the configuration, certificates and tokens of a secure cluster
///
/// Creates a directory for each member, which you copy to its machine. Keep DIRECTORY: its CA issues the certificates of
/// later members, and renews certificates. The command does not use the network.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  raftlookupd init cluster lookupd-a=host1 lookupd-b=host2 lookupd-c=host3 --allow=10.0.0.0/8
  raftlookupd init cluster --add lookupd-d=host4
  raftlookupd init cluster --replace lookupd-b=host5
  raftlookupd init cluster --renew")]
pub(crate) struct InitCommand {
    /// Where to write the files; for a new cluster, it must be missing or empty
    directory: PathBuf,
    /// The members of a new cluster, each with the host name or IP address at which others reach it; HOST:PORT
    /// selects another peer port
    #[arg(value_name = "NAME=HOST", group = "action")]
    members: Vec<String>,
    /// Accept connections only from these networks, which must contain all members and clients [default: from all]
    #[arg(long, value_name = "NETWORK,...", value_parser = parse_networks)]
    #[arg(conflicts_with_all = ["add", "replace", "renew"])]
    allow: Option<String>,
    /// Port for nsqds; the next three ports are for HTTP, the other members and HTTPS
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_BASE_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=65532), conflicts_with_all = ["add", "replace", "renew"])]
    base_port: u16,
    /// Write the directory of a new member, with the settings of the first member, and add it to the list of each
    #[arg(long, value_name = "NAME=HOST", group = "action")]
    add: Option<String>,
    /// Overwrite the directory of a member that gets a new machine or address
    #[arg(long, value_name = "NAME=HOST", group = "action")]
    replace: Option<String>,
    /// Overwrite the certificate and key of every member with new ones
    #[arg(long, group = "action")]
    renew: bool,
    /// Duration after which the members' certificates expire
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_lifetime)]
    expires: Duration,
}

/// What a run writes, and what it prints afterwards.
struct Plan {
    files: Vec<PrivateFile>,
    steps: String,
}

/// Writes the files, and prints the remaining steps.
pub(crate) fn run(command: &InitCommand) -> Result<(), CliError> {
    let directory = ClusterDirectory::new(&command.directory);
    let mut new_directories = NewDirectories::default();
    if command.add.is_none() && command.replace.is_none() && !command.renew {
        // Only an existing directory can be locked, and bad input must not create one. The plan checks it again.
        check_new_cluster(&directory, command)?;
        new_directories.create(directory.root())?;
    }
    let _lock = private_files::lock_directory(directory.root());
    let mut plan = if let Some(member) = &command.add {
        plan_addition(&directory, member, command.expires)?
    } else if let Some(member) = &command.replace {
        plan_replacement(&directory, member, command.expires)?
    } else if command.renew {
        plan_renewal(&directory, command.expires)?
    } else {
        plan_cluster(&directory, command)?
    };
    let gitignore = directory.path(file::GITIGNORE);
    if !gitignore.exists() {
        plan.files
            .insert(0, (gitignore, contents::GITIGNORE.into()));
    }
    private_files::write_all(&plan.files)?;
    print_text(&plan.steps)
}

/// Returns the members of a new cluster, if it can be written to this directory.
fn check_new_cluster(
    directory: &ClusterDirectory,
    command: &InitCommand,
) -> Result<Vec<Member>, CliError> {
    let ports = Ports::from_base(command.base_port);
    let members = command
        .members
        .iter()
        .map(|text| Member::parse(text, ports).map_err(invalid_member(text)))
        .collect::<Result<Vec<_>, _>>()?;
    directory.check_unused()?;
    members::check_cluster(&members, command.allow.as_deref()).map_err(usage_error)?;
    Ok(members)
}

fn plan_cluster(directory: &ClusterDirectory, command: &InitCommand) -> Result<Plan, CliError> {
    let members = check_new_cluster(directory, command)?;
    let allow = command.allow.as_deref();
    let (authority, ca) = Authority::generate()?;
    let admin = token::generate("admin", &token::ALL_SCOPES, None);
    let nsqadmin = token::generate("nsqadmin", &[Scope::Read, Scope::Write], None);
    let shared = SharedFiles {
        secret: hex(&rand::random::<[u8; 32]>()) + "\n",
        auth_file: contents::auth_file(&[&admin.entry, &nsqadmin.entry]),
    };
    let variables = contents::variables(&directory.absolute_path()?, &members);
    let mut files = vec![
        (directory.path(file::CA_KEY), ca.key),
        (directory.path(file::CA), ca.certificate.clone()),
        (directory.path(file::ADMIN_TOKEN), admin.secret + "\n"),
        (directory.path(file::NSQADMIN_TOKEN), nsqadmin.secret + "\n"),
        (directory.path(file::VARIABLES), variables),
    ];
    let issuer = Issuer::new(directory, authority, ca.certificate, command.expires)?;
    for member in &members {
        let config = contents::config(member, &members, allow);
        files.extend(member_files(directory, &issuer, member, &shared, config)?);
    }
    let steps = steps::new_cluster(
        &command.directory,
        &members,
        allow.is_some(),
        &issuer.describe_expiry(),
    );
    Ok(Plan { files, steps })
}

fn plan_addition(
    directory: &ClusterDirectory,
    text: &str,
    lifetime: Duration,
) -> Result<Plan, CliError> {
    let spec = MemberSpec::parse(text).map_err(invalid_member(text))?;
    let existing = directory.members()?;
    // `members` never returns an empty list.
    let model = &existing[0];
    let member = &spec
        .with_ports(model.ports.inherited())
        .map_err(invalid_member(text))?;
    let path = directory.path(&member.name);
    if path.exists() {
        return Err(CliError::other(format!(
            "{} already exists: choose another name, or overwrite the member's files with --replace",
            path.display()
        )));
    }
    plan_member(directory, member, model, &existing, lifetime)
}

fn plan_replacement(
    directory: &ClusterDirectory,
    text: &str,
    lifetime: Duration,
) -> Result<Plan, CliError> {
    let spec = MemberSpec::parse(text).map_err(invalid_member(text))?;
    let existing = directory.members()?;
    let Some(old) = existing.iter().find(|old| old.name == spec.name) else {
        let reason = format!(
            "{} has no member {}: use --add for a new name",
            directory.root().display(),
            spec.name
        );
        return Err(CliError::new(FailureKind::NotFound, reason));
    };
    let member = &spec
        .with_ports(old.ports.inherited())
        .map_err(invalid_member(text))?;
    plan_member(directory, member, old, &existing, lifetime)
}

/// Plans the directory of a member that joins an existing cluster, with the configuration of `model`.
fn plan_member(
    directory: &ClusterDirectory,
    member: &Member,
    model: &Member,
    existing: &[Member],
    lifetime: Duration,
) -> Result<Plan, CliError> {
    let others = existing.iter().filter(|other| other.name != member.name);
    let mut members: Vec<_> = others.clone().chain([member]).cloned().collect();
    members.sort();
    let model_config = directory.config(&model.name)?;
    members::check_cluster(&members, model_config.string("peer_allow")).map_err(usage_error)?;

    let shared = SharedFiles {
        secret: directory.read_shared(existing, file::SECRET)?,
        auth_file: directory.read_shared(existing, file::AUTH)?,
    };
    let config = model_config.adapt(model, member, &members);
    let issuer = Issuer::load(directory, existing, lifetime)?;
    let mut files = member_files(directory, &issuer, member, &shared, config)?;
    // A restore installs all directories at once, and requires the same list in each.
    for other in others {
        let config = directory.config(&other.name)?.with_members(&members);
        files.push((directory.path(&other.name).join(file::CONFIG), config));
        files.extend(updated_installer(directory, other));
    }
    let variables = contents::with_endpoints(&directory.read(file::VARIABLES)?, &members);
    files.push((directory.path(file::VARIABLES), variables));
    warn_of_missing_members(directory, existing)?;
    for setting in model_config.foreign_addresses(model) {
        print_note(&format!(
            "warning: {} has inherited {setting}: edit that unless it is right for {}",
            member.name, member.host
        ));
    }
    let steps = steps::new_member(
        directory.root(),
        member,
        model,
        &members,
        &issuer.describe_expiry(),
    );
    Ok(Plan { files, steps })
}

fn plan_renewal(directory: &ClusterDirectory, lifetime: Duration) -> Result<Plan, CliError> {
    let members = directory.members()?;
    let issuer = Issuer::load(directory, &members, lifetime)?;
    let mut files = Vec::new();
    for member in &members {
        let config = directory.config(&member.name)?;
        files.extend(issuer.issue(member, config.string("broadcast_address"))?);
        files.extend(updated_installer(directory, member));
    }
    warn_of_missing_members(directory, &members)?;
    let steps = steps::renewal(directory.root(), &members, &issuer.describe_expiry());
    Ok(Plan { files, steps })
}

/// A directory that was moved to its machine, instead of copied, looks like that of a removed member.
fn warn_of_missing_members(
    directory: &ClusterDirectory,
    members: &[Member],
) -> Result<(), CliError> {
    let mut missing = BTreeSet::new();
    for member in members {
        let listed = directory.config(&member.name)?.listed_members();
        missing.extend(listed.map_err(CliError::other)?.into_keys());
    }
    missing.retain(|name| members.iter().all(|member| member.name != *name));
    for name in missing {
        let path = directory.path(&name).join(file::CONFIG);
        print_note(&format!(
            "warning: the member {name} was left out, because {} is missing; unless you have removed that member, put \
             its directory back, and repeat the command (with --replace for --add)",
            path.display()
        ));
    }
    Ok(())
}

fn updated_installer(directory: &ClusterDirectory, member: &Member) -> Option<PrivateFile> {
    let name = Path::new(&member.name).join(file::INSTALLER);
    contents::is_outdated_installer(&directory.read(&name).ok()?)
        .then(|| (directory.path(name), contents::INSTALLER.into()))
}

/// The contents of the files that must be the same on all members.
struct SharedFiles {
    secret: String,
    auth_file: String,
}

fn member_files(
    directory: &ClusterDirectory,
    issuer: &Issuer<'_>,
    member: &Member,
    shared: &SharedFiles,
    config: String,
) -> Result<Vec<PrivateFile>, CliError> {
    let path = directory.path(&member.name);
    let settings = ConfigFile::parse(config.clone()).map_err(CliError::other)?;
    let mut files = issuer.issue(member, settings.string("broadcast_address"))?;
    files.extend([
        (path.join(file::SECRET), shared.secret.clone()),
        (path.join(file::AUTH), shared.auth_file.clone()),
        (path.join(file::INSTALLER), contents::INSTALLER.into()),
        // It comes last, because it makes the directory count as a member.
        (path.join(file::CONFIG), config),
    ]);
    Ok(files)
}

fn invalid_member(text: &str) -> impl Fn(String) -> CliError {
    move |reason| usage_error(format!("invalid member {text:?}: {reason}"))
}

fn parse_networks(text: &str) -> Result<String, String> {
    Networks::parse(text).map(|_| text.split_whitespace().collect())
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = parse_duration_with_days(text)?;
    if lifetime.is_zero() || lifetime > CA_LIFETIME {
        return Err("must be more than 0, and at most 3650d, the lifetime of the CA".into());
    }
    Ok(lifetime)
}

fn usage_error(reason: String) -> CliError {
    CliError::new(FailureKind::Usage, reason)
}
