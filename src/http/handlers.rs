//! Contains one handler per endpoint and method, grouped by topic.

pub(super) mod backup;
pub(super) mod changes;
pub(super) mod cluster;
pub(super) mod explain;
pub(super) mod health;
pub(super) mod lists;
pub(super) mod log_level;
pub(super) mod metrics;
pub(super) mod pprof;
pub(super) mod status;
pub(super) mod ui;
