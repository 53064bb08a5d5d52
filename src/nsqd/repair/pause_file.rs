//! Stores the pause notes in the data path, so that the next process unpauses what a killed one has paused.

use std::path::Path;

use raftlookupd_raft::storage::fs::record_file::RecordFile;
use raftlookupd_raft::storage::own_files::PAUSED_TOPICS_FILE;

use super::scheduler::PauseNote;

/// The file exists only while there are notes.
pub(super) struct PauseFile(RecordFile);

impl PauseFile {
    pub(super) fn new(data_path: &Path) -> PauseFile {
        PauseFile(RecordFile::new(data_path.join(PAUSED_TOPICS_FILE)))
    }

    pub(super) fn load(&self) -> Result<Vec<PauseNote>, String> {
        match self.0.load().map_err(|error| error.to_string())? {
            Some(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
            None => Ok(Vec::new()),
        }
    }

    pub(super) fn save(&self, notes: &[PauseNote]) -> Result<(), String> {
        if notes.is_empty() {
            return self.0.remove().map_err(|error| error.to_string());
        }
        let bytes = serde_json::to_vec(notes).map_err(|error| error.to_string())?;
        self.0.save(&bytes).map_err(|error| error.to_string())
    }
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
        let notes = file.load().unwrap();
        file.save(&[]).unwrap();
        assert!(!file.0.path().exists() && file.load().unwrap().is_empty());
        file.save(&notes).unwrap();
        assert_eq!(file.0.load().unwrap().unwrap(), STORED.as_bytes());
    }
}
