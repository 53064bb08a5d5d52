//! Moves a registry out of a cluster, and builds a new cluster from existing data.
//!
//! - [`backup`]: writes a copy of the registry for use outside the cluster.
//! - [`restore`]: prepares the data path of a new cluster from a backup.
//! - [`recovery`]: inspects a data path, and turns it into a new cluster after the quorum is lost.

pub mod backup;
pub mod recovery;
pub mod restore;
