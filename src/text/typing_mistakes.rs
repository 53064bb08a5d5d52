//! Finds what a shell, an environment file or a template has left in a value by mistake. PURE.

use std::path::Path;

use crate::error::Error;

const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];

/// Describes the mistake in a host name or a path, in a clause that begins with "it".
pub(crate) fn find_typing_mistake(value: &str) -> Option<&'static str> {
    let is_invisible =
        |c: char| c.is_whitespace() || c.is_control() || matches!(c, '\u{200b}' | '\u{feff}');
    let begins_variable =
        |rest: &str| rest.starts_with(|c: char| c.is_alphabetic() || matches!(c, '{' | '('));
    if value.contains(['\n', '\r']) {
        Some("it contains a line end")
    } else if value.starts_with(is_invisible) || value.ends_with(is_invisible) {
        Some("it begins or ends with a space or an invisible character")
    } else if value.starts_with(QUOTES) || value.ends_with(QUOTES) {
        Some("it has quotes that no shell has removed")
    } else if value.contains("{{") || value.split('$').skip(1).any(begins_variable) {
        Some("it has a variable or a template that was not filled in")
    } else if value.starts_with('~') {
        Some("it begins with a ~ that no shell has expanded")
    } else {
        None
    }
}

/// Refuses to create a data path with such a mistake. The directory would end up in a place where nobody looks for it,
/// and a start from another working directory would find no data. A path that exists is accepted.
pub(crate) fn check_new_data_path(path: &Path) -> Result<(), Error> {
    let value = path.display().to_string();
    let Some(mistake) = find_typing_mistake(&value).filter(|_| !path.exists()) else {
        return Ok(());
    };
    Err(Error::InconsistentSetting {
        flag: "data-path",
        value,
        reason: format!(
            "{mistake}: give the full path, or create the directory first if this really is its name"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_data_path_is_refused_with_the_cause() {
        for (path, cause) in [
            ("~/lookupd", "~"),
            ("~nsq/lookupd", "~"),
            ("\"/var/lib/lookupd\"", "quotes"),
            ("'/var/lib'/lookupd", "quotes"),
            ("“/var/lib/lookupd”", "quotes"),
            ("/var/lib/lookupd\r", "line end"),
            (" /var/lib/lookupd", "space"),
            ("$HOME/lookupd", "variable"),
            ("/data/$(POD_NAME)", "variable"),
            ("/data/{{ name }}", "template"),
        ] {
            let refusal = check_new_data_path(Path::new(path))
                .unwrap_err()
                .to_string();
            let (_, reason) = refusal.split_once("for data-path: ").unwrap();
            assert!(reason.contains(cause), "{refusal}");
        }
    }

    #[test]
    fn unusual_names_are_no_mistakes() {
        for path in [
            "data",
            "./~",
            "/srv/old~",
            "/home/o'brien/my data",
            "/mnt/c$/data",
            "/srv/données",
        ] {
            assert_eq!(find_typing_mistake(path), None, "{path}");
        }
    }
}
