//! Runs `raftlookupd recover`: shows what data paths contain, forms a new cluster from one of them when the quorum is
//! lost, and lets a member start over. The data paths must not be in use.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use raftlookupd_raft::offline::recovery::{DataPathInfo, force_new_cluster, inspect};
use raftlookupd_raft::storage::data_dir::{set_aside, unfinished_set_aside_names};
use raftlookupd_raft::storage::own_files;
use serde::Serialize;
use serde_json::json;

use crate::cli::data_path::chown_to_owner;
use crate::cli::output::{
    OutputFormat, format_fields, format_registry_size, format_utc, print_result, print_text,
};
use crate::error::{CliError, Error};
use crate::text::durations::{format_duration, unix_millis};

/// Shows what the data paths of stopped members hold, and makes a new cluster from one of them
///
/// For a cluster that has lost at least half of its voters for good. Give all data paths that are
/// left; the command names the one with the newest log. Run it again with only that one and
/// --force-new-cluster, and start that member. Announce each of the others with raftlookupd cluster
/// add, and start it with an empty data path. What was acknowledged but is on none of the data paths
/// is lost.
///
/// --set-aside empties a data path for a member that has to start over. It moves the member's data into
/// the folder set-aside-1, and leaves the files of other programs where they are.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "\
JSON fields: newest, and data_paths [{data_path, name, cluster_id, id, members [{id, name, peer_address, role}],
last_index, last_term, vote_term, topics, channels, producers, last_change_at, newer_members}].
With --set-aside: data_paths [{data_path, set_aside}]."
)]
pub(crate) struct RecoverCommand {
    /// The data path of a stopped member; may be repeated
    #[arg(long, required = true, value_name = "DIR")]
    data_path: Vec<PathBuf>,
    /// Create a new single-member cluster from this member, keeping its topics and channels. Each nsqd is listed
    /// again when it connects
    #[arg(long)]
    force_new_cluster: bool,
    /// Move the member's data into a subdirectory of its data path, so that the member starts as a new member
    #[arg(long, conflicts_with = "force_new_cluster")]
    set_aside: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

impl RecoverCommand {
    /// Checks that a new cluster is made from one data path.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.force_new_cluster && self.data_path.len() > 1 {
            let text = "--force-new-cluster takes one --data-path: the one with the newest log";
            return Err(Error::Usage(text.into()));
        }
        Ok(())
    }
}

/// Shows what the data paths hold, makes a new cluster from the one that is given, or sets the data aside.
pub(crate) async fn run(recover: RecoverCommand) -> Result<(), CliError> {
    if recover.set_aside {
        return set_all_aside(&recover);
    }
    let mut all = Vec::new();
    for data_path in &recover.data_path {
        let contents = if recover.force_new_cluster {
            force_new_cluster(data_path, unix_millis()).await
        } else {
            inspect(data_path)
        };
        chown_to_owner(data_path);
        all.push(contents?);
    }
    let report = Report::new(&all);
    let text = match (recover.output, recover.force_new_cluster) {
        (OutputFormat::Json, _) => report.to_json(),
        (OutputFormat::Table, false) => report.to_table(SystemTime::now()) + &report.advice(),
        (OutputFormat::Table, true) => report.to_table(SystemTime::now()) + &report.next_steps(),
    };
    print_text(&text)
}

fn set_all_aside(recover: &RecoverCommand) -> Result<(), CliError> {
    let mut text = String::new();
    let mut results = Vec::new();
    for data_path in &recover.data_path {
        let moved_to = set_aside_if_used(data_path);
        chown_to_owner(data_path);
        let moved_to = moved_to.map_err(raftlookupd_raft::Error::from)?;
        let shown = data_path.display().to_string();
        let moved_to = moved_to.map(|dir| dir.display().to_string());
        text += &match &moved_to {
            Some(moved_to) => format!(
                "{shown}: moved the member's data to {moved_to}. Delete that directory when it is no longer needed.\n"
            ),
            None => format!("{shown}: no member data was found. Nothing was changed.\n"),
        };
        results.push(json!({ "data_path": shown, "set_aside": moved_to }));
    }
    print_result(recover.output, &json!({ "data_paths": results }), &text)
}

/// Sets the data in a data path aside. Returns its new directory; `None` if there is no data.
fn set_aside_if_used(data_path: &Path) -> raftlookupd_raft::storage::Result<Option<PathBuf>> {
    if own_files::list_existing(data_path)?.is_empty()
        && unfinished_set_aside_names(data_path)?.is_empty()
    {
        Ok(None)
    } else {
        set_aside(data_path).map(Some)
    }
}

/// All data paths of one command line.
#[derive(Debug, Serialize)]
struct Report {
    data_paths: Vec<DataPathReport>,
    /// The data path with the newest log, unless they belong to different clusters, or to none.
    newest: Option<String>,
}

/// What one data path holds.
#[derive(Debug, Serialize)]
struct DataPathReport {
    data_path: String,
    name: String,
    /// `None` if the member has never been part of a cluster.
    cluster_id: Option<String>,
    id: Option<u64>,
    members: Vec<RecordedMember>,
    last_index: u64,
    last_term: u64,
    /// The last term in which the member has voted.
    vote_term: u64,
    topics: usize,
    channels: usize,
    producers: usize,
    last_change_at: Option<String>,
    /// The members that have told this one that its data path is an older copy.
    newer_members: Vec<String>,
    #[serde(skip)]
    last_change_ms: Option<u64>,
}

/// A member of the cluster, as far as this data path knows.
#[derive(Debug, Serialize)]
struct RecordedMember {
    id: u64,
    name: String,
    peer_address: String,
    role: &'static str,
}

impl Report {
    fn new(all: &[DataPathInfo]) -> Report {
        let node_ids = all.iter().flat_map(|contents| &contents.cluster_node_id);
        let clusters: BTreeSet<_> = node_ids.map(|(cluster, _)| cluster).collect();
        let newest = all
            .iter()
            .filter(|contents| contents.cluster_node_id.is_some())
            .max_by_key(|contents| contents.last_entry)
            .filter(|_| clusters.len() <= 1);
        Report {
            data_paths: all.iter().map(DataPathReport::new).collect(),
            newest: newest.map(|contents| contents.data_path.display().to_string()),
        }
    }

    fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }

    fn to_table(&self, now: SystemTime) -> String {
        let table = |report: &DataPathReport| report.to_table(now) + "\n";
        self.data_paths.iter().map(table).collect()
    }

    /// What to do with the data paths that the table shows.
    fn advice(&self) -> String {
        let has_cluster = |report: &DataPathReport| report.cluster_id.is_some();
        match &self.newest {
            None if !self.data_paths.iter().any(has_cluster) => {
                "There is nothing to recover: start the member with its usual flags.\n".into()
            }
            None => {
                "These data paths belong to different clusters and cannot be compared.\n".into()
            }
            Some(path) => {
                let older_copies = self.describe_older_copies();
                if !older_copies.is_empty() {
                    return format!(
                        "{older_copies}Run this command on the data of those members too, and create the new cluster from \
                         the newest log. Use --force-new-cluster on {path} only if their data is lost, because \
                         acknowledged changes may be missing.\n"
                    );
                }
                let newest = match self.data_paths.len() {
                    1 => String::new(),
                    _ => format!("{path} has the newest log. "),
                };
                format!(
                    "{newest}If the quorum is lost permanently, create a new cluster from this data path:\n  \
                     raftlookupd recover --data-path={path} --force-new-cluster\n"
                )
            }
        }
    }

    /// Names the members that have reported a data path as an older copy, and whose own data is not among these. Every
    /// data path counts, because the one with the newest log can lack the same changes without having been told.
    fn describe_older_copies(&self) -> String {
        let is_unseen = |name: &&str| self.data_paths.iter().all(|report| report.name != *name);
        let describe = |report: &DataPathReport| {
            let newer = report.newer_members.iter().map(String::as_str);
            let unseen = Vec::from_iter(newer.filter(is_unseen)).join(" and ");
            let path = &report.data_path;
            (!unseen.is_empty())
                .then(|| format!("{path} is an older copy, according to {unseen}. "))
        };
        self.data_paths.iter().filter_map(describe).collect()
    }

    /// What to do after `--force-new-cluster`.
    fn next_steps(&self) -> String {
        let names = self.data_paths.iter().map(|report| report.name.as_str());
        format!(
            "{} is now the only member of a new cluster. Start it with its previous flags. To add members, \
             it needs --initial-cluster or --peer-address. Announce each of the other members with\n  raftlookupd cluster add NAME HOST:PORT\nand start it with an empty \
             data path.\n",
            names.collect::<Vec<_>>().join(", ")
        )
    }
}

impl DataPathReport {
    fn new(contents: &DataPathInfo) -> DataPathReport {
        let membership = contents.cluster_node_id.as_ref();
        let (last_term, last_index) = contents.last_entry;
        let members = contents
            .members
            .iter()
            .map(|(id, (name, address, is_voter))| RecordedMember {
                id: *id,
                name: name.clone(),
                peer_address: address.clone(),
                role: if *is_voter { "voter" } else { "learner" },
            });
        DataPathReport {
            data_path: contents.data_path.display().to_string(),
            name: contents.name.clone(),
            cluster_id: membership.map(|(cluster, _)| cluster.clone()),
            id: membership.map(|(_, id)| *id),
            members: members.collect(),
            last_index,
            last_term,
            vote_term: contents.vote_term,
            topics: contents.totals.topics,
            channels: contents.totals.channels,
            producers: contents.totals.producers,
            last_change_at: contents.last_change.map(format_utc),
            newer_members: contents.newer_members.clone(),
            last_change_ms: contents.last_change,
        }
    }

    fn to_table(&self, now: SystemTime) -> String {
        let cluster = match (&self.cluster_id, self.id) {
            (Some(cluster), Some(id)) => format!("{cluster}, as node {id}"),
            _ => "none: the member has never been part of a cluster".into(),
        };
        let members = self.members.iter().map(|member| {
            let RecordedMember { name, id, role, .. } = member;
            format!("{name}={} (id {id}, {role})", member.peer_address)
        });
        let registry = format_registry_size(self.topics, self.channels, self.producers);
        let last_entry = format!("{} of term {}", self.last_index, self.last_term);
        let rows = [
            ("data path", self.data_path.clone()),
            ("name", self.name.clone()),
            ("cluster", cluster),
            ("members", members.collect::<Vec<_>>().join(", ")),
            ("last entry", last_entry),
            ("voted in", format!("term {}", self.vote_term)),
            ("registry", registry),
            ("last change", self.format_last_change(now)),
        ];
        format_fields(&rows)
    }

    fn format_last_change(&self, now: SystemTime) -> String {
        let (Some(at), Some(millis)) = (&self.last_change_at, self.last_change_ms) else {
            return "unknown".into();
        };
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let ago = Duration::from_secs(now.saturating_sub(Duration::from_millis(millis)).as_secs());
        format!("{at}, {} ago", format_duration(ago))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use std::os::unix::fs::lchown;

    use raftlookupd_raft::storage::registry::db::Totals;

    use super::*;

    /// Only root can change the owner of a file.
    #[test]
    fn files_are_only_chowned_if_the_member_ran_as_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let files = [own_files::LOCK_FILE, own_files::FORMAT_FILE].map(|name| path.join(name));
        for file in &files {
            std::fs::write(file, "").unwrap();
        }
        let owners = || files.each_ref().map(|file| file.metadata().unwrap().uid());
        let before = owners();
        if lchown(path, Some(1234), None).is_err() {
            return;
        }
        chown_to_owner(path);
        assert_eq!(owners(), before);
        lchown(&files[0], Some(1234), None).unwrap();
        chown_to_owner(path);
        assert_eq!(owners(), [1234; 2]);
    }

    fn contents(path: &str, cluster: &str, last: (u64, u64)) -> DataPathInfo {
        let members = [(1, ("a".into(), "h1:4162".into(), true))];
        DataPathInfo {
            data_path: path.into(),
            name: "a".into(),
            cluster_node_id: Some((cluster.into(), 1)),
            members: members.into(),
            last_entry: last,
            vote_term: 3,
            totals: Totals::default(),
            last_change: Some(0),
            newer_members: Vec::new(),
        }
    }

    #[test]
    fn the_newest_log_is_named() {
        let one = contents("/a", "7", (3, 9));
        let two = contents("/b", "7", (2, 90));
        let both = Report::new(&[two.clone(), one.clone()]);
        assert!(both.advice().starts_with("/a has the newest log. "));
        assert!(Report::new(&[two]).advice().starts_with("If the quorum"));
        let other = contents("/c", "8", (9, 9));
        let different = Report::new(&[one, other]);
        assert!(different.advice().contains("different clusters"));
        assert_eq!(different.newest, None);
        let mut waiting = contents("/d", "", (0, 0));
        waiting.cluster_node_id = None;
        let advice = Report::new(&[waiting]).advice();
        assert!(advice.starts_with("There is nothing to recover"));
    }

    #[test]
    fn a_known_old_copy_is_not_advised_until_the_newer_data_has_been_seen() {
        let mut copy = contents("/a", "7", (3, 9));
        copy.newer_members = vec!["b".into()];
        let advice = Report::new(std::slice::from_ref(&copy)).advice();
        assert!(advice.starts_with("/a is an older copy, according to b."));
        assert!(!advice.contains("--data-path=/a"), "{advice}");
        let mut restored_too = contents("/b", "7", (2, 1));
        restored_too.name = "b".into();
        let advice = Report::new(&[copy, restored_too]).advice();
        assert!(advice.starts_with("/a has the newest log."), "{advice}");
    }

    #[test]
    fn newer_data_is_named_also_if_only_an_older_data_path_knows_of_it() {
        let named = |name: &str, last| DataPathInfo {
            name: name.into(),
            ..contents(&format!("/{name}"), "7", last)
        };
        let mut all = vec![named("a", (3, 5)), named("b", (3, 7))];
        all[0].newer_members = vec!["c".into()];
        let advice = Report::new(&all).advice();
        assert!(advice.starts_with("/a is an older copy, according to c."));
        assert!(advice.contains("on /b only if"), "{advice}");
        assert!(!advice.contains("--data-path="), "{advice}");
        all.push(named("c", (3, 9)));
        let advice = Report::new(&all).advice();
        assert!(advice.starts_with("/c has the newest log."), "{advice}");
    }

    #[test]
    fn the_report_is_formatted_as_table_and_json() {
        let report = Report::new(&[contents("/b", "7", (2, 90))]);
        let table = report.to_table(UNIX_EPOCH + Duration::from_secs(60));
        for line in [
            "last entry   90 of term 2\n",
            "members      a=h1:4162 (id 1, voter)\n",
            "last change  1970-01-01T00:00:00Z, 1m0s ago\n",
        ] {
            assert!(table.contains(line), "{table}");
        }
        let json: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
        let one = &json["data_paths"][0];
        assert_eq!(json["newest"], "/b");
        assert_eq!(one["last_index"], 90);
        assert_eq!(one["members"][0]["role"], "voter");
        assert_eq!(one["last_change_at"], "1970-01-01T00:00:00Z");
    }
}
