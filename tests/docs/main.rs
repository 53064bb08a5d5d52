//! Checks the documentation: runs its commands, and verifies that what it names and links to exists.
//!
//! - `markdown` (PURE) finds commands, code and links in a page.
//! - `stories` runs the commands of each page, as its script in `stories/` says.
//! - `names` checks flags, variables, endpoints and files, and generates the tables of flags. `links` checks links.
//! - `chart` renders the Helm chart.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod chart;
mod kustomize;
mod links;
mod markdown;
mod names;
mod stories;

use std::path::Path;

use markdown::Page;

/// Returns the root directory of the repository.
fn repo_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read_repo_file(file: &str) -> String {
    std::fs::read_to_string(repo_root().join(file))
        .unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn parse_page(file: &str) -> Page {
    Page::parse(&read_repo_file(file))
}

/// All pages, relative to the repository.
fn page_paths() -> Vec<String> {
    let dirs = ["", "docs/", "docs/development/"].into_iter();
    let mut pages: Vec<String> = dirs
        .flat_map(|dir| {
            let entries = std::fs::read_dir(repo_root().join(dir)).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            names.map(move |name| format!("{dir}{name}"))
        })
        .filter(|page| page.ends_with(".md"))
        .collect();
    pages.sort();
    pages
}
