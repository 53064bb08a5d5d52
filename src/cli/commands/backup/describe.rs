//! Prints the origin and contents of a backup, as a table or JSON, or its whole registry as JSON, with one topic or
//! producer per line.

use std::io;
use std::io::{Read, Write};
use std::path::Path;

use raftlookupd_raft::storage::backup::{BackupOrigin, BackupReader};
use raftlookupd_raft::storage::registry::db::{ProducerView, QueryContext, RegistrationDb, Totals};
use serde::Serialize;

use crate::cli::backup_file::{open, storage_error};
use crate::cli::output::{OutputFormat, format_fields, format_utc, print_text, write_stdout};
use crate::error::CliError;
use crate::net::address::join_host_port;
use crate::text::json;

/// The origin and contents of a backup, as JSON.
#[derive(Debug, Serialize)]
pub(super) struct Description {
    cluster_id: String,
    member: String,
    raftlookupd_version: String,
    taken_at: String,
    consistency: &'static str,
    index: u64,
    term: u64,
    state_hash: String,
    bytes: u64,
    topics: usize,
    channels: usize,
    producers: usize,
}

/// Reads a backup completely and describes it.
pub(super) fn inspect(file: &Path, output: OutputFormat) -> Result<(), CliError> {
    let (description, _) = load(file)?;
    let text = match output {
        OutputFormat::Table => description.to_table(),
        OutputFormat::Json => serde_json::to_string_pretty(&description).unwrap_or_default() + "\n",
    };
    print_text(&text)
}

/// Reads a backup completely, as a restore would.
pub(super) fn verify(file: &Path) -> Result<(), CliError> {
    let backup = open(file)?;
    let line = summary_line(&backup);
    backup.load().map_err(storage_error)?;
    print_text(&format!("{}: ok: {line}\n", file.display()))
}

/// Reads a backup completely.
pub(super) fn load(file: &Path) -> Result<(Description, RegistrationDb), CliError> {
    let backup = open(file)?;
    let software = backup.software_version().to_string();
    let origin = backup.origin().clone();
    let bytes = backup.total_bytes();
    let db = backup.load().map_err(storage_error)?.db;
    let description = Description::new(software, &origin, bytes, db.totals());
    Ok((description, db))
}

/// Describes a backup on one line.
pub(super) fn summary_line<R: Read>(backup: &BackupReader<R>) -> String {
    let origin = backup.origin();
    format!(
        "{} bytes, cluster {:032x} at entry {}, taken {} from {}{}",
        backup.total_bytes(),
        origin.cluster,
        origin.index,
        format_utc(origin.taken_at),
        origin.member,
        if origin.stale { ", stale" } else { "" },
    )
}

impl Description {
    fn new(software: String, origin: &BackupOrigin, bytes: u64, totals: Totals) -> Description {
        Description {
            cluster_id: format!("{:032x}", origin.cluster),
            member: origin.member.clone(),
            raftlookupd_version: software,
            taken_at: format_utc(origin.taken_at),
            consistency: if origin.stale {
                "stale"
            } else {
                "linearizable"
            },
            index: origin.index,
            term: origin.term,
            state_hash: format!("{:032x}", origin.state_hash),
            bytes,
            topics: totals.topics,
            channels: totals.channels,
            producers: totals.producers,
        }
    }

    fn to_table(&self) -> String {
        let consistency = match self.consistency {
            "stale" => "stale: taken without a quorum, may miss acknowledged changes",
            other => other,
        };
        let last_entry = format!("{} of term {}", self.index, self.term);
        let rows = [
            ("cluster", self.cluster_id.clone()),
            ("taken", format!("{} from {}", self.taken_at, self.member)),
            ("by", format!("raftlookupd {}", self.raftlookupd_version)),
            ("consistency", consistency.into()),
            ("last entry", last_entry),
            ("topics", self.topics.to_string()),
            ("channels", self.channels.to_string()),
            ("nsqds", self.producers.to_string()),
            ("state hash", self.state_hash.clone()),
            ("bytes", self.bytes.to_string()),
        ];
        format_fields(&rows)
    }
}

/// An nsqd, with nsqlookupd's keys.
#[derive(Serialize)]
struct ExportedProducer<'a> {
    broadcast_address: &'a str,
    hostname: &'a str,
    tcp_port: i64,
    http_port: i64,
    version: &'a str,
    remote_address: &'a str,
}

/// A topic; its producers as `broadcast_address:tcp_port`.
#[derive(Serialize)]
struct ExportedTopic<'a> {
    topic: &'a str,
    channels: Vec<&'a str>,
    producers: Vec<String>,
}

/// Prints a backup to standard output, after checking all of it.
pub(super) fn export(file: &Path) -> Result<(), CliError> {
    let (description, db) = load(file)?;
    write_stdout(|out| write_export(out, &description, &db)).map(drop)
}

fn write_export(
    mut out: impl Write,
    description: &Description,
    db: &RegistrationDb,
) -> io::Result<()> {
    // Include everything that was registered, whatever its age.
    let all = QueryContext {
        now: 0,
        tombstone_lifetime_ms: 0,
        away_timeout_ms: u64::MAX,
    };
    write!(out, "{{\"backup\":")?;
    json::to_writer(&mut out, description)?;
    let (producers, _) = db.producers_after(None, None, usize::MAX);
    let exported = producers.iter().map(|copy| export_producer(copy.view()));
    write_array(&mut out, "producers", exported)?;
    let address = |ProducerView { id, .. }: ProducerView<'_>| {
        join_host_port(&id.broadcast_address, id.tcp_port)
    };
    let topics = db.topics().map(|topic| ExportedTopic {
        topic,
        channels: db.channels(topic).into_iter().flatten().collect(),
        producers: db
            .producers(topic, all)
            .into_iter()
            .flatten()
            .map(address)
            .collect::<Vec<_>>(),
    });
    write_array(&mut out, "topics", topics)?;
    writeln!(out, "}}")
}

fn write_array(
    out: &mut impl Write,
    name: &str,
    items: impl Iterator<Item = impl Serialize>,
) -> io::Result<()> {
    write!(out, ",\n\"{name}\":[")?;
    for (index, item) in items.enumerate() {
        let comma = if index == 0 { "" } else { "," };
        writeln!(out, "{comma}")?;
        json::to_writer(&mut *out, &item)?;
    }
    write!(out, "]")
}

fn export_producer(view: ProducerView<'_>) -> ExportedProducer<'_> {
    ExportedProducer {
        broadcast_address: &view.id.broadcast_address,
        hostname: &view.info.hostname,
        tcp_port: view.id.tcp_port,
        http_port: view.info.http_port,
        version: &view.info.version,
        remote_address: view.remote_address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_described_as_table_and_json() {
        let origin = BackupOrigin {
            cluster: 0xab,
            member: "a".into(),
            index: 12,
            term: 3,
            state_hash: 1,
            taken_at: 1_800_000_000_999,
            stale: true,
        };
        let description = Description::new("0.1.0".into(), &origin, 99, Totals::default());
        let table = description.to_table();
        assert!(table.contains("taken        2027-01-15T08:00:00Z from a\n"));
        assert!(table.contains("consistency  stale: taken without a quorum"));
        let json = serde_json::to_value(&description).unwrap();
        assert_eq!(json["cluster_id"], "000000000000000000000000000000ab");
        assert_eq!(json["consistency"], "stale");
    }
}
