//! Passes the compiler version and the commit to the program, for `--version`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=BUILT_WITH=rust{}", rustc_version());
    let commit = commit().unwrap_or_else(|| "unknown".into());
    println!("cargo:rustc-env=BUILT_FROM={commit}");
}

fn rustc_version() -> String {
    let compiler = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let output = Command::new(compiler)
        .arg("--version")
        .output()
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    // "rustc 1.89.0 (29483883e 2025-08-04)"
    output
        .unwrap_or_default()
        .split_whitespace()
        .nth(1)
        .unwrap_or("")
        .to_string()
}

/// Returns the commit. The variable takes precedence, because image builds have no repository, and
/// perhaps no git.
fn commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=BUILT_FROM");
    if let Ok(commit) = std::env::var("BUILT_FROM")
        && !commit.is_empty()
    {
        return Some(commit);
    }
    // Only optimized builds are shipped. In the others, each commit would rebuild the program and all its tests.
    if std::env::var("PROFILE").ok()? != "release" {
        return None;
    }
    // The sources may be inside another project's repository.
    let top = git(&["rev-parse", "--show-toplevel"])?;
    let here = std::env::var("CARGO_MANIFEST_DIR").ok()?;
    if Path::new(&top).canonicalize().ok()? != Path::new(&here).canonicalize().ok()? {
        return None;
    }
    // This file changes with every commit and checkout. Watching a missing file would rebuild every
    // time.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

/// Returns the first line of git's output, if it succeeds.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let line = text.lines().next()?.trim();
    (output.status.success() && !line.is_empty()).then(|| line.to_string())
}
