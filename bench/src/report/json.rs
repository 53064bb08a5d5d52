//! Writes the report as JSON.

use std::path::Path;

use serde::Serialize;

use crate::error::{Error, Result};
use crate::figures::Summary;
use crate::report::goals::Verdict;
use crate::report::machine::Machine;

/// All results of a run.
#[derive(Debug, Serialize)]
pub(crate) struct Report<'a> {
    pub(crate) machine: Machine,
    /// The command line.
    pub(crate) arguments: Vec<String>,
    /// The targets; `target` in the figures is the index.
    pub(crate) targets: &'a [String],
    pub(crate) repetitions: usize,
    pub(crate) figures: &'a [Summary],
    pub(crate) promises: &'a [Verdict],
}

impl Report<'_> {
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).map_err(std::io::Error::from);
        let written = text.and_then(|text| std::fs::write(path, text + "\n"));
        written.map_err(Error::io(format!("write {}", path.display())))
    }
}
