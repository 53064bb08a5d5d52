//! Reads the directory of a cluster, as an earlier `init` and the operator have left it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::cli::commands::init::contents::ConfigFile;
use crate::cli::commands::init::file;
use crate::cli::commands::init::members::Member;
use crate::error::{CliError, FailureKind};
use crate::text::typing_mistakes::find_typing_mistake;
use crate::text::user_file;

/// The directory with the CA, and with a subdirectory for each member.
pub(super) struct ClusterDirectory {
    root: PathBuf,
}

impl ClusterDirectory {
    pub(super) fn new(root: &Path) -> ClusterDirectory {
        ClusterDirectory { root: root.into() }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.root.join(name)
    }

    pub(super) fn absolute_path(&self) -> Result<PathBuf, CliError> {
        std::path::absolute(&self.root).map_err(|error| read_error(&self.root, error))
    }

    /// Checks that a new cluster can be written here without overwriting anything.
    pub(super) fn check_unused(&self) -> Result<(), CliError> {
        match self.entries() {
            Ok(entries) if entries.is_empty() => Ok(()),
            Ok(_) => Err(CliError::other(format!(
                "{} is not empty: choose another directory for a new cluster, or use --add, --replace or --renew",
                self.root.display()
            ))),
            Err(error) if error.kind() == ErrorKind::NotFound => self.check_new_name(),
            Err(error) => Err(read_error(&self.root, error)),
        }
    }

    fn check_new_name(&self) -> Result<(), CliError> {
        let mistake = match self.root.to_str() {
            None => Some("it is not UTF-8"),
            // Otherwise, a forgotten directory would cost the cluster its first member.
            Some(name) if name.contains('=') && !name.contains('/') => {
                Some("it looks like a member, but the directory must come first")
            }
            Some(name) => find_typing_mistake(name),
        };
        mistake.map_or(Ok(()), |mistake| {
            let reason = format!("invalid directory {:?}: {mistake}", self.root);
            Err(CliError::new(FailureKind::Usage, reason))
        })
    }

    /// Returns the members in the order of their names, or an error if there is none.
    pub(super) fn members(&self) -> Result<Vec<Member>, CliError> {
        let entries = self.entries().map_err(|error| {
            let advice = match error.kind() {
                ErrorKind::NotFound => {
                    "; if it is lost, see \"Rebuild a lost directory\" in docs/security.md"
                }
                _ => "",
            };
            read_error(&self.root, format!("{error}{advice}"))
        })?;
        let mut members = Vec::new();
        for name in entries {
            let path = self.path(&name).join(file::CONFIG);
            // Any other error, such as a missing permission, must not make a member disappear.
            let error = fs::metadata(&path).err().map(|error| error.kind());
            if matches!(error, Some(ErrorKind::NotFound | ErrorKind::NotADirectory)) {
                continue;
            }
            let member = self
                .config(&name)?
                .member()
                .map_err(|reason| read_error(&path, reason))?;
            if member.name != name {
                return Err(CliError::other(format!(
                    "{} configures the member {}: rename its directory to match, or move the directory elsewhere",
                    path.display(),
                    member.name
                )));
            }
            members.push(member);
        }
        if members.is_empty() {
            return Err(CliError::other(format!(
                "{} contains no members: name the directory that raftlookupd init wrote for this cluster",
                self.root.display()
            )));
        }
        members.sort();
        Ok(members)
    }

    pub(super) fn config(&self, member_name: &str) -> Result<ConfigFile, CliError> {
        let name = Path::new(member_name).join(file::CONFIG);
        ConfigFile::parse(self.read(&name)?).map_err(|reason| read_error(&self.path(name), reason))
    }

    /// Reads a file that all members have. If their copies differ, any choice could bring back a revoked token or secret.
    pub(super) fn read_shared(&self, members: &[Member], name: &str) -> Result<String, CliError> {
        let mut paths = members
            .iter()
            .map(|member| Path::new(&member.name).join(name));
        let first = paths.next().unwrap_or_default();
        let content = self.read(&first)?;
        for other in paths {
            if self.read(&other)? != content {
                return Err(CliError::other(format!(
                    "{} and {} differ: copy the current file into the directory of every member",
                    self.path(first).display(),
                    self.path(other).display()
                )));
            }
        }
        Ok(content)
    }

    pub(super) fn read(&self, name: impl AsRef<Path>) -> Result<String, CliError> {
        let path = self.path(name);
        let content = user_file::read(&path).map_err(|error| read_error(&path, error))?;
        let text = user_file::decode(&content).map_err(|reason| read_error(&path, reason))?;
        Ok(text.into())
    }

    pub(super) fn read_if_present(&self, name: PathBuf) -> Result<Option<String>, CliError> {
        self.path(&name)
            .exists()
            .then(|| self.read(name))
            .transpose()
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.root)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into()))
            .collect()
    }
}

fn read_error(path: &Path, reason: impl std::fmt::Display) -> CliError {
    CliError::other(format!("cannot read {}: {reason}", path.display()))
}
