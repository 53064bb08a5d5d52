//! Defines the compatible version of nsqlookupd, and raftlookupd's own version.
//!
//! Clients expect nsqlookupd's version: nsqadmin before 1.0 chooses its paths by it, and gnsq
//! parses it. So it comes first, in nsqlookupd's format, followed by our own.

/// The compatible version of nsqlookupd, reported by IDENTIFY and `/info`.
pub const NSQLOOKUPD_VERSION: &str = "1.3.0";

/// raftlookupd's own version.
pub const RAFTLOOKUPD_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit of this build, or `unknown`, as in debug builds.
pub const COMMIT: &str = env!("BUILT_FROM");

/// The first line of `--version` and of the log.
pub fn nsqlookupd_line() -> String {
    let built_with = env!("BUILT_WITH");
    format!("nsqlookupd v{NSQLOOKUPD_VERSION} (built w/{built_with})")
}

/// The second line of `--version` and of the log.
pub fn raftlookupd_line() -> String {
    format!("raftlookupd v{RAFTLOOKUPD_VERSION} (commit {COMMIT})")
}

/// The output of `--version`.
pub fn full_text() -> String {
    format!("{}\n{}", nsqlookupd_line(), raftlookupd_line())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_has_the_format_of_nsqlookupd() {
        let lines = full_text();
        let (first, second) = lines.split_once('\n').unwrap();
        let compiler = first
            .strip_prefix("nsqlookupd v1.3.0 (built w/rust")
            .and_then(|rest| rest.strip_suffix(')'))
            .unwrap();
        let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        assert!(compiler.split(['.', '-']).take(3).all(digits), "{first}");
        let own = format!("raftlookupd v{RAFTLOOKUPD_VERSION} (commit ");
        assert!(
            second.starts_with(&own) && second.len() > own.len() + 1,
            "{second}"
        );
    }
}
