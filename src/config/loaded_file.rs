//! Compares the configuration file with what a running member has read from it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::config::flags::{config_key, split_setting};
use crate::config::{Config, combine, file};
use crate::error::Result;
use crate::text::user_file;

/// The configuration file, as it was at the member's start.
#[derive(Debug, Clone)]
pub(crate) struct LoadedFile {
    path: PathBuf,
    settings: BTreeSet<String>,
    overrides: Vec<String>,
    hostname: String,
}

impl LoadedFile {
    /// Returns `None` if the member has no configuration file.
    pub(crate) fn of(config: &Config) -> Option<LoadedFile> {
        Some(LoadedFile {
            path: config.file()?.into(),
            settings: config.file_settings.iter().cloned().collect(),
            overrides: config.overrides.clone(),
            hostname: config.hostname.clone(),
        })
    }

    /// Reads the file again, and returns a warning for whatever in it is not in effect.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.compare()
            .unwrap_or_else(|error| vec![format!("the next start would fail: {error}")])
    }

    fn compare(&self) -> Result<Vec<String>> {
        let current = file::load(&self.path, user_file::read_again)?;
        // This opens none of the files that the settings name, so it cannot promise that a start would succeed.
        combine(
            current.settings.clone(),
            self.overrides.clone(),
            &self.hostname,
        )?;
        let mut warnings = Vec::from_iter(current.warnings.iter().map(|it| it.text().to_string()));
        let settings = BTreeSet::from_iter(current.settings);
        let changed = keys_of(settings.symmetric_difference(&self.settings));
        let overridden = keys_of(&self.overrides);
        let (ignored, delayed): (Vec<_>, Vec<_>) = changed
            .into_iter()
            .partition(|key| overridden.contains(key));
        let path = self.path.display();
        if !ignored.is_empty() {
            let keys = ignored.join(", ");
            warnings.push(format!(
                "a change in {path} has no effect, because a flag or variable overrides {keys}"
            ));
        }
        if !delayed.is_empty() {
            let keys = delayed.join(", ");
            warnings.push(format!(
                "a reload does not apply changes in {path}: run raftlookupd check-config --config={path} with the \
                 member's other flags, and if it passes, restart the member to apply {keys}"
            ));
        }
        Ok(warnings)
    }
}

fn keys_of<'a>(settings: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let names = settings
        .into_iter()
        .filter_map(|setting| split_setting(setting));
    names.map(|(name, _)| config_key(name)).collect()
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
        let Ok(Invocation::Member { config, .. }) =
            load([flag.into(), "--log-format=json".into()], [], "here")
        else {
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
        let overridden = warnings("name = 'a'\nlog_level = 'info'\nlog_format = 'text'");
        assert!(
            overridden.ends_with("a flag or variable overrides log_format"),
            "{overridden}"
        );
        for invalid in ["name =", "log_level = 'loud'", "tls_cert = 'without-a-key'"] {
            assert!(warnings(invalid).starts_with("the next start would fail: "));
        }
    }
}
