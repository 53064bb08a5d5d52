//! Serves /debug/pprof: profiles for `go tool pprof`, at the same paths as in Go programs.

#[cfg(feature = "profiles")]
mod profilers;

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use crate::http::connection::client::ClientSocket;
use crate::http::error::{HttpError, ProfileError};
use crate::http::query::QueryParams;
use crate::http::response::ApiResponse;

/// The same default as in Go.
const DEFAULT_PROFILE_SECONDS: u64 = 30;

const MAX_PROFILE_SECONDS: u64 = 300;

const INDEX_HTML: &str = "<!DOCTYPE html>
<title>/debug/pprof</title>
<h1>/debug/pprof</h1>
<p>Save a profile to a file, and open that file with <code>go tool pprof</code>.
<table>
<tr><td><a href=\"/debug/pprof/profile?seconds=30\">profile</a>
<td>where this member spends CPU time; <code>seconds</code> from 1 to 300, one at a time; after the
first profile, the profiler can keep more than 200 MB of memory
<tr><td><a href=\"/debug/pprof/heap\">heap</a>
<td>where its memory was allocated: one allocation in 512 KiB is recorded with its stack
<tr><td><a href=\"/debug/pprof/cmdline\">cmdline</a>
<td>the command line, its words separated by NUL
</table>
<p>The profiles of the Go runtime are not available. The profiles include symbols, so you do not need the binary.
<p>A program that was built without profilers, as by <code>cargo dev</code>, only has cmdline.
";

/// GET /debug/pprof: the list of profiles.
pub(in crate::http) async fn index() -> ApiResponse {
    ApiResponse::html(INDEX_HTML)
}

/// GET /debug/pprof/cmdline.
pub(in crate::http) async fn cmdline() -> ApiResponse {
    let args: Vec<_> = std::env::args_os().collect();
    let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
    ApiResponse::text(args.join(&0))
}

/// GET /debug/pprof/profile. Takes the requested time, plus some to resolve symbols.
pub(in crate::http) async fn profile(
    client: ClientSocket,
    query: QueryParams,
) -> Result<ApiResponse, HttpError> {
    let seconds = parse_seconds(&query).ok_or(ProfileError::InvalidSeconds)?;
    let profile = tokio::select! {
        profile = profilers::cpu(Duration::from_secs(seconds)) => profile?,
        // As in Go. Otherwise the next client could not take a profile for up to five minutes.
        () = client.read_closed() => return Err(ProfileError::ClientDisconnected.into()),
    };
    Ok(ApiResponse::profile("profile", profile))
}

/// GET /debug/pprof/heap.
pub(in crate::http) async fn heap() -> Result<ApiResponse, HttpError> {
    Ok(ApiResponse::profile("heap", profilers::heap().await?))
}

fn parse_seconds(query: &QueryParams) -> Option<u64> {
    let Some(text) = query.get("seconds") else {
        return Some(DEFAULT_PROFILE_SECONDS);
    };
    text.parse()
        .ok()
        .filter(|seconds| (1..=MAX_PROFILE_SECONDS).contains(seconds))
}

/// Replaces the profilers in programs that are built without them, as `cargo dev` does.
#[cfg(not(feature = "profiles"))]
mod profilers {
    use super::{Duration, ProfileError};

    pub(super) async fn cpu(_: Duration) -> Result<Vec<u8>, ProfileError> {
        Err(ProfileError::Absent)
    }

    pub(super) async fn heap() -> Result<Vec<u8>, ProfileError> {
        Err(ProfileError::Absent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_bounds_the_profile_duration() {
        for (query, expected) in [
            ("", Some(30)),
            ("seconds=1", Some(1)),
            ("seconds=300", Some(300)),
            ("seconds=301", None),
            ("seconds=0", None),
            ("seconds=-1", None),
            ("seconds=1.5", None),
            ("seconds=", None),
            ("seconds=99999999999999999999", None),
        ] {
            assert_eq!(
                parse_seconds(&QueryParams::parse(query).unwrap()),
                expected,
                "{query}"
            );
        }
    }
}
