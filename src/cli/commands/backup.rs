//! Runs `raftlookupd backup` and `restore`: saves the registry of a running cluster, inspects
//! backups, and restores them into the data paths of a new cluster.
//!
//! - `source` finds a member that can take a backup.
//! - `describe` prints the origin and contents of a backup, or its registry as JSON.

mod describe;
mod source;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use clap::{Args, Subcommand};
use raftlookupd_raft::offline::restore::{RestorePlan, RestoreSummary, restore};
use raftlookupd_raft::storage::Error as StorageError;
use raftlookupd_raft::storage::backup::{BackupReader, MAX_HEADER_BYTES};
use raftlookupd_raft::storage::fs::durable::AtomicFile;

use crate::cli::backup_file::{STDIO_PATH, open, storage_error};
use crate::cli::client::ClusterClient;
use crate::cli::client::DEFAULT_ENDPOINTS;
use crate::cli::client::address::Address;
use crate::cli::client::credentials::{CONNECTION_HEADING, TlsArgs};
use crate::cli::data_path::chown_to_owner;
use crate::cli::output::{OutputFormat, format_registry_size, print_text};
use crate::config::{InitialCluster, parse_initial_cluster, parse_member_name};
use crate::error::{CliError, Error, FailureKind};
use crate::http_client::StreamingResponse;
use crate::text::typing_mistakes::check_new_data_path;

/// Runs `raftlookupd backup`.
pub(crate) async fn run(command: BackupCommand) -> Result<(), CliError> {
    match command.subcommand {
        Some(BackupSubcommand::Inspect { file, output }) => describe::inspect(&file, output),
        Some(BackupSubcommand::Verify { file }) => describe::verify(&file),
        Some(BackupSubcommand::Export { file }) => describe::export(&file),
        None => take_backup(command.args).await,
    }
}

/// Creates the data path, and prints what to do next.
pub(crate) async fn run_restore(command: RestoreCommand) -> Result<(), CliError> {
    check_new_data_path(&command.data_path)?;
    let hostname = || gethostname::gethostname().to_string_lossy().into_owned();
    let name = command.name.unwrap_or_else(hostname);
    // A single member records its address at its first start.
    let single_member = || [(name.clone(), String::new())].into();
    let plan = RestorePlan {
        data_path: command.data_path,
        members: command.initial_cluster.unwrap_or_else(single_member),
        name,
        token: command.token,
    };
    let backup = open(&command.file)?;
    let restored = restore(backup, &plan);
    chown_to_owner(&plan.data_path);
    let restored = restored?;
    print_text(&describe_restore(&plan, &restored))
}

fn describe_restore(plan: &RestorePlan, restored: &RestoreSummary) -> String {
    let cluster = &restored.cluster;
    let id = restored.id;
    let index = restored.index;
    let totals = &restored.totals;
    let next = match plan.members.len() {
        1 => "Start the member with this --name and --data-path.",
        _ => {
            "Run the same command for every other member, with the same file, --initial-cluster \
             and --token, then start all of them with that --initial-cluster."
        }
    };
    format!(
        "{}: member {} (id {id}) of the new cluster {cluster}, with {} \
         at entry {index}. {next}\n",
        plan.data_path.display(),
        plan.name,
        format_registry_size(totals.topics, totals.channels, totals.producers),
    )
}

/// Saves the registry of a running cluster to a file
///
/// The backup contains everything that was acknowledged before it started. FILE appears only when
/// it is complete and checked. Use raftlookupd restore to restore it.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Exit status: 0 success, 1 failure (no file is left behind), 2 invalid flags, 3 no endpoint responds,
4 no quorum, 74 a file cannot be read, written or used."
)]
pub(crate) struct BackupCommand {
    #[command(subcommand)]
    pub(crate) subcommand: Option<BackupSubcommand>,
    #[command(flatten)]
    pub(crate) args: BackupArgs,
}

/// The flags of a backup.
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The file to write, or - for standard output
    #[arg(required = true)]
    pub(crate) file: Option<PathBuf>,
    /// Comma-separated HTTP addresses of members; the first member that can take a backup is used. Set
    /// RAFTLOOKUPD_ENDPOINTS to change the default
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',',
        value_parser = Address::parse, default_value = DEFAULT_ENDPOINTS.as_str(), help_heading = CONNECTION_HEADING, display_order = 0)]
    pub(crate) endpoints: Vec<Address>,
    /// File containing an access token, if the cluster requires one [default: the token in RAFTLOOKUPD_TOKEN, or
    /// RAFTLOOKUPD_TOKEN_FILE]
    #[arg(long, value_name = "FILE", help_heading = CONNECTION_HEADING, display_order = 1)]
    pub(crate) token_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls_args: TlsArgs,
    /// Back up one member's local state without a quorum; recent changes may be missing
    #[arg(long)]
    pub(crate) stale: bool,
}

/// The subcommands of `raftlookupd backup`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum BackupSubcommand {
    /// Shows the origin and contents of a backup
    #[command(after_help = "\
JSON fields: cluster_id, member, raftlookupd_version, taken_at, consistency, index, term, state_hash, bytes,
topics, channels and producers.")]
    Inspect {
        /// The backup file, or - for standard input
        file: PathBuf,
        /// Output format
        #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Checks that a backup is complete and can be restored
    Verify {
        /// The backup file, or - for standard input
        file: PathBuf,
    },
    /// Prints a backup's topics, channels and nsqds as JSON
    #[command(after_help = "\
JSON fields: backup (as for backup inspect), topics [{topic, channels, producers}], and
producers [{broadcast_address, hostname, tcp_port, http_port, version, remote_address}].")]
    Export {
        /// The backup file, or - for standard input
        file: PathBuf,
    },
}

/// Restores a backup into the data path of one member of a new cluster
///
/// Run it once for each member, with the same version, FILE, --initial-cluster and --token, and with that
/// member's --name. Then start the members with the same --initial-cluster. They form a new cluster
/// with a new cluster id, so members of the old cluster cannot take part. The new cluster has the
/// topics, channels and declarations of the backup, and lists each nsqd once that nsqd has connected.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "\
Exit status: 0 success, 1 failure, 2 invalid flags, 74 the backup cannot be used, or the data path cannot
be written."
)]
pub(crate) struct RestoreCommand {
    /// The backup file, or - for standard input
    pub(crate) file: PathBuf,
    /// The member's data path; must be empty or missing
    #[arg(long, value_name = "DIR")]
    pub(crate) data_path: PathBuf,
    /// The member's name [default: the hostname]
    #[arg(long, value_parser = parse_member_name)]
    pub(crate) name: Option<String>,
    /// Members of the new cluster as name=host:port,..., with their peer ports [default: a cluster
    /// of one]
    #[arg(long, value_name = "MEMBERS", value_parser = parse_initial_cluster)]
    pub(crate) initial_cluster: Option<InitialCluster>,
    /// Arbitrary text that distinguishes the new cluster (not an access token). Use a different value to restore the
    /// same backup into a second cluster with the same members
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) token: String,
}

impl RestoreCommand {
    /// Checks that the member is one of the new cluster.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        match (&self.name, &self.initial_cluster) {
            (Some(name), Some(members)) if !members.contains_key(name) => {
                let names: Vec<&str> = members.keys().map(String::as_str).collect();
                Err(Error::Usage(format!(
                    "invalid value {name:?} for '--name': must be a name that --initial-cluster lists: {}",
                    names.join(", ")
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Interval between progress lines, and between updates on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Takes a backup.
async fn take_backup(args: BackupArgs) -> Result<(), CliError> {
    let missing = || CliError::new(FailureKind::Usage, "specify a file for the backup");
    let file = args.file.ok_or_else(missing)?;
    // Fail before sending a request to the cluster.
    let destination = Destination::open(&file)?;
    let client =
        ClusterClient::from_flags(&args.endpoints, &args.tls_args, args.token_file.as_deref())?;
    let stream = source::start_download(&client, args.stale).await?;
    match destination {
        Destination::Stdout => {
            copy_stream(stream, &mut io::stdout().lock(), "standard output").await
        }
        Destination::SpecialFile(mut out) => {
            copy_stream(stream, &mut out, &file.display().to_string()).await
        }
        Destination::RegularFile(new_file) => save_to_file(stream, new_file, &file).await,
    }
}

/// Where the backup goes.
#[derive(Debug)]
enum Destination {
    /// Standard output.
    Stdout,
    /// A device or a pipe, which must not be replaced by a file. Replacing /dev/null would break the system.
    SpecialFile(File),
    /// A file that appears when it is complete.
    RegularFile(AtomicFile),
}

impl Destination {
    fn open(file: &Path) -> Result<Destination, CliError> {
        let reject_terminal = |out: &dyn IsTerminal| {
            if out.is_terminal() {
                let text = "standard output is a terminal: specify a file, or redirect the output";
                Err(CliError::new(FailureKind::Usage, text))
            } else {
                Ok(())
            }
        };
        if file == Path::new(STDIO_PATH) {
            reject_terminal(&io::stdout())?;
            return Ok(Destination::Stdout);
        }
        let metadata = std::fs::metadata(file).ok();
        if metadata.is_some_and(|metadata| !metadata.is_file()) {
            let opened = File::options()
                .write(true)
                .open(file)
                .map_err(|error| storage_error(StorageError::io("write", file)(error)))?;
            reject_terminal(&opened)?;
            return Ok(Destination::SpecialFile(opened));
        }
        // Keep a symbolic link, and replace its target.
        let real = std::fs::canonicalize(file).unwrap_or_else(|_| PathBuf::from(file));
        AtomicFile::create_shared(&real)
            .map(Destination::RegularFile)
            .map_err(storage_error)
    }
}

async fn save_to_file(
    stream: StreamingResponse,
    mut new_file: AtomicFile,
    path: &Path,
) -> Result<(), CliError> {
    let display_name = path.display().to_string();
    copy_stream(stream, &mut new_file, &display_name).await?;
    new_file.sync().map_err(storage_error)?;
    // Check the file on disk, not the received data.
    let checked = || {
        let unfinished = new_file.temp_path();
        let written = File::open(unfinished).map_err(StorageError::io("open", unfinished))?;
        let backup = BackupReader::open(written, path)?;
        let line = describe::summary_line(&backup);
        backup.verify()?;
        Ok(line)
    };
    let line = checked().map_err(storage_error)?;
    new_file
        .commit_on_any_file_system()
        .map_err(storage_error)?;
    print_text(&format!("{display_name}: {line}\n"))
}

/// Copies a backup. Nothing is written unless the response begins with a backup's header, and never more than the length
/// in that header, because a wrong server could otherwise fill the disk.
async fn copy_stream(
    mut stream: StreamingResponse,
    out: &mut impl Write,
    display_name: &str,
) -> Result<(), CliError> {
    let mut first = Vec::new();
    while first.len() < MAX_HEADER_BYTES
        && let Some(chunk) = next_chunk(&mut stream, first.len() as u64).await?
    {
        first.extend_from_slice(&chunk);
    }
    let header = BackupReader::open(&first[..], Path::new(display_name));
    let total = header.map_err(storage_error)?.total_bytes();
    let mut progress = Progress::new(total);
    let mut done = 0;
    let mut next = Some(Bytes::from(first));
    while let Some(chunk) = next {
        done += chunk.len() as u64;
        if done > total {
            let reason = format!(
                "the response is longer than the backup of {total} bytes that it begins with"
            );
            return Err(CliError::other(reason));
        }
        if let Err(error) = out.write_all(&chunk) {
            let reason = format!("cannot write the backup to {display_name}: {error}");
            return Err(CliError::other(reason));
        }
        progress.show(done);
        next = next_chunk(&mut stream, done).await?;
    }
    if done < total {
        let reason = format!("the backup was interrupted after {done} of {total} bytes");
        return Err(CliError::other(reason));
    }
    out.flush()
        .map_err(|error| CliError::other(error.to_string()))?;
    progress.finish();
    Ok(())
}

async fn next_chunk(stream: &mut StreamingResponse, done: u64) -> Result<Option<Bytes>, CliError> {
    let total = stream.content_length().map(|remaining| done + remaining);
    stream.next_chunk().await.map_err(|reason| {
        let of = total.map_or_else(String::new, |total| format!(" of {total}"));
        let reason = format!("the backup was interrupted after {done}{of} bytes: {reason}");
        CliError::other(reason)
    })
}

/// Shows progress on standard error.
struct Progress {
    total: u64,
    is_terminal: bool,
    last_shown: Instant,
    has_shown: bool,
}

impl Progress {
    fn new(total: u64) -> Progress {
        Progress {
            total,
            is_terminal: io::stderr().is_terminal(),
            last_shown: Instant::now(),
            has_shown: false,
        }
    }

    fn show(&mut self, done: u64) {
        let interval = if self.is_terminal {
            TERMINAL_PROGRESS_INTERVAL
        } else {
            PROGRESS_INTERVAL
        };
        if self.last_shown.elapsed() < interval {
            return;
        }
        (self.last_shown, self.has_shown) = (Instant::now(), true);
        let text = format_progress(done, self.total);
        let mut err = io::stderr();
        // Failing to show progress is not an error.
        let _ = if self.is_terminal {
            write!(err, "\r{text}")
        } else {
            writeln!(err, "{text}")
        };
    }

    /// Ends the line on a terminal.
    fn finish(&self) {
        if self.is_terminal && self.has_shown {
            let _ = writeln!(io::stderr());
        }
    }
}

fn format_progress(done: u64, total: u64) -> String {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let percent = done.saturating_mul(100) / total.max(1);
    format!("{:.1} of {:.1} MiB ({percent} %)", mib(done), mib(total))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Command, parse_line};

    fn parse_backup(line: &str) -> BackupCommand {
        match parse_line(&format!("backup {line}")) {
            Ok(Command::Backup(command)) => command,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_first_argument_is_a_file_or_a_subcommand() {
        let command = parse_backup("a.backup --stale --endpoints h1:1,h2:2");
        assert!(command.subcommand.is_none() && command.args.stale);
        assert_eq!(command.args.file, Some("a.backup".into()));
        assert_eq!(command.args.endpoints.len(), 2);
        assert_eq!(parse_backup("-").args.file, Some("-".into()));
        let inspect = parse_backup("inspect a.backup --output json").subcommand;
        let file = "a.backup".into();
        let output = OutputFormat::Json;
        assert_eq!(inspect, Some(BackupSubcommand::Inspect { file, output }));
    }

    #[test]
    fn only_regular_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, new_file] = ["file", "link", "new"].map(|name| dir.path().join(name));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let open = |path: &Path| Destination::open(path);
        let device = open(Path::new("/dev/null"));
        assert!(matches!(device, Ok(Destination::SpecialFile(_))));
        assert!(matches!(open(&new_file), Ok(Destination::RegularFile(_))));
        assert!(open(dir.path()).is_err());
        let Ok(Destination::RegularFile(backup)) = open(&link) else {
            panic!("a link to a file");
        };
        backup.commit().unwrap();
        assert!(link.is_symlink() && !file.is_symlink());
    }

    #[test]
    fn progress_is_formatted_in_mib() {
        assert_eq!(format_progress(3 << 19, 3 << 20), "1.5 of 3.0 MiB (50 %)");
    }
}
