//! Stores the pause notes in the data path, so that the next process unpauses what a killed one has paused.

use std::path::Path;

use raftlookupd_raft::storage::Error;
use raftlookupd_raft::storage::fs::record_file::RecordFile;
use raftlookupd_raft::storage::own_files::PAUSED_TOPICS_FILE;

use crate::nsqd::visits::scheduler::PauseNote;

/// The file exists only while there are notes.
pub(in crate::nsqd::visits) struct PauseFile(RecordFile);

impl PauseFile {
    pub(in crate::nsqd::visits) fn new(data_path: &Path) -> PauseFile {
        PauseFile(RecordFile::new(data_path.join(PAUSED_TOPICS_FILE)))
    }

    /// Returns the notes of an earlier process. Removes a damaged file, so that it is reported only once.
    pub(in crate::nsqd::visits) fn load(&self) -> Vec<PauseNote> {
        let (error, is_damaged) = match self.0.load() {
            Ok(None) => return Vec::new(),
            Ok(Some(bytes)) => match serde_json::from_slice(&bytes) {
                Ok(notes) => return notes,
                Err(error) => (error.to_string(), true),
            },
            // The rest of this error advises emptying the member, whose registry does not depend on this file.
            Err(Error::Corrupt { what, .. }) => (what, true),
            Err(Error::NewerFormat { found, .. }) => (
                format!("`{PAUSED_TOPICS_FILE}` has the unknown format {found}"),
                true,
            ),
            Err(error) => (error.to_string(), error.is_damage()),
        };
        tracing::warn!(
            error,
            "cannot read which topics were paused for a repair; run raftlookupd doctor to find them"
        );
        if is_damaged {
            self.remove();
        }
        Vec::new()
    }

    fn remove(&self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(%error, "cannot remove the notes about paused topics; delete the file");
        }
    }

    pub(in crate::nsqd::visits) fn save(&self, notes: &[PauseNote]) -> Result<(), String> {
        if notes.is_empty() {
            return self.0.remove().map_err(|error| error.to_string());
        }
        let bytes = serde_json::to_vec(notes).map_err(|error| error.to_string())?;
        self.0.save(&bytes).map_err(|error| error.to_string())
    }
}

/// Reports and drops the notes at a start without repairs. If they were kept until repairs are on again, they would end
/// a pause that an operator has made since.
pub(crate) fn discard_notes(data_path: &Path) {
    let file = PauseFile::new(data_path);
    for note in file.load() {
        warn_of_pause(&note, "repairs are off");
    }
    if file.0.path().exists() {
        file.remove();
    }
}

/// Tells the operator of a pause that this process will not end.
pub(in crate::nsqd::visits) fn warn_of_pause(note: &PauseNote, reason: &str) {
    tracing::warn!(
        nsqd = note.target.nsqd.address(),
        topic = &*note.topic,
        reason,
        "an unfinished repair may have left a topic paused; create its missing channels on the nsqd, and then unpause it"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later versions must be able to read this.
    const STORED: &str = r#"[{"nsqd":{"remote_address":"10.0.0.7:50000","hostname":"h1","broadcast_address":"h1","tcp_port":4150,"http_port":4151,"version":"1.3.0","topology_zone":"","topology_region":""},"topic":"orders"}]"#;

    #[test]
    fn notes_keep_their_format_and_the_last_one_takes_the_file_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = PauseFile::new(dir.path());
        file.0.save(STORED.as_bytes()).unwrap();
        let notes = file.load();
        file.save(&[]).unwrap();
        assert!(!file.0.path().exists() && file.load().is_empty());
        file.save(&notes).unwrap();
        assert_eq!(file.0.load().unwrap().unwrap(), STORED.as_bytes());
    }
}
