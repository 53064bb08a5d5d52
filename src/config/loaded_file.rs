//! Compares the configuration file with what a running member has read from it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::config::flags::{Source, config_key, split_setting};
use crate::config::{Config, file};
use crate::error::Result;

/// The configuration file, as it was at the member's start.
#[derive(Debug, Clone)]
pub(crate) struct LoadedFile {
    path: PathBuf,
    settings: BTreeSet<String>,
}

impl LoadedFile {
    /// Returns `None` if the member has no configuration file.
    pub(crate) fn of(config: &Config) -> Option<LoadedFile> {
        Some(LoadedFile {
            path: config.file()?.into(),
            settings: config.file_settings.iter().cloned().collect(),
        })
    }

    /// Reads the file again, and returns a warning for whatever in it is not in effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.compare()
            .unwrap_or_else(|error| vec![format!("the next start would fail: {error}")])
    }

    fn compare(&self) -> Result<Vec<String>> {
        let current = file::load(&self.path)?;
        Config::parse_canonical(&current.settings, Source::File)?;
        let mut warnings = Vec::from_iter(current.warnings.iter().map(|it| it.text().to_string()));
        let settings = BTreeSet::from_iter(current.settings);
        let changed = settings.symmetric_difference(&self.settings);
        let keys =
            BTreeSet::from_iter(changed.filter_map(|it| Some(config_key(split_setting(it)?.0))));
        if !keys.is_empty() {
            warnings.push(format!(
                "a reload does not apply changes of {}: restart the member to apply {}",
                self.path.display(),
                Vec::from_iter(keys).join(", ")
            ));
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, load};

    #[test]
    fn only_changed_keys_call_for_a_restart() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "name = 'a'\nlog_level = 'info'").unwrap();
        let flag = format!("--config={}", file.path().display());
        let Ok(Invocation::Member { config, .. }) = load([flag.into()], [], "here") else {
            panic!("no member");
        };
        let loaded = LoadedFile::of(&config).unwrap();
        let warnings = |text: &str| {
            std::fs::write(&file, text).unwrap();
            loaded.warnings().join("\n")
        };
        assert_eq!(warnings("# Moved.\nlog_level = \"info\"\nname = 'a'"), "");
        for (text, expected) in [
            (
                "name = 'a'\nlog_level = 'warn'",
                "restart the member to apply log_level",
            ),
            (
                "log_level = 'info'\nauth_file = 'f'",
                "restart the member to apply auth_file, name",
            ),
            (
                "name = 'a'\nlog_level = 'info'\nauthfile = 'f'",
                "did you mean \"auth_file\"?",
            ),
        ] {
            assert!(warnings(text).ends_with(expected), "{}", warnings(text));
        }
        for invalid in ["name =", "log_level = 'loud'"] {
            assert!(warnings(invalid).starts_with("the next start would fail: "));
        }
    }
}
