//! Checks that the commands, flags, variables, endpoints and files that the docs mention exist.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use raftlookupd::cli::{CliAction, select_action};
use raftlookupd::config;
use raftlookupd::error::Result;

use crate::markdown::Page;
use crate::stories::{ALL_LINES, run_story};
use crate::{page_paths, parse_page, read_repo_file, repo_root};

/// Flags of other programs, and of the benchmark.
const FOREIGN_FLAGS: [&str; 15] = [
    "--admin-user",
    "--auth-http-address",
    "--broadcast-http-port",
    "--consumer-opt",
    "--delete-emptydir-data",
    "--folder",
    "--list",
    "--lookupd-http-address",
    "--lookupd-tcp-address",
    "--no-default-features",
    "--tls-required",
    "--profile",
    "--reuse-values",
    "--set",
    "--skip-tests",
];

/// File system paths, which look like endpoints.
const FILE_SYSTEM_PATHS: [&str; 9] = [
    "/data",
    "/dev",
    "/etc",
    "/nsqlookupd",
    "/path",
    "/proc",
    "/tmp",
    "/usr",
    "/var",
];

/// The comments that enclose the generated tables of flags in `docs/reference.md`.
const SETTINGS_START: &str = "<!-- Generated from the source. To regenerate: RENEW=1 cargo test --test docs every_setting -->";
const SETTINGS_END: &str = "<!-- End of the generated tables. -->";

/// A script that prints the endpoints and metrics that members do not have.
const PRINT_UNKNOWN_SCRIPT: &str = r#"
cluster
# Only the leader reports its failure tolerance, and not right after an election.
until metrics=$(curl -s 127.0.0.{1,2,3}:4161/metrics) && grep -q '^nsqlookup_failure_tolerance' <<<"$metrics"; do
  pause
done
for name in $names; do
  case $name in
    /*) curl -sf -X OPTIONS "127.0.0.1:4161$name" >/dev/null || echo "$name" ;;
    *) grep -q "^# HELP $name " <<<"$metrics" || echo "$name" ;;
  esac
done
"#;

/// Returns `FILE:LINE: REASON` for everything that fails a check.
fn check_all_pages<T>(
    find: impl Fn(&Page) -> Vec<(usize, T)>,
    check: impl Fn(&T) -> std::result::Result<(), String>,
) -> Vec<String> {
    let mut failures = Vec::new();
    for file in page_paths() {
        for (line, found) in find(&parse_page(&file)) {
            if let Err(reason) = check(&found) {
                failures.push(format!("{file}:{line}: {reason}"));
            }
        }
    }
    failures
}

#[test]
fn commands_and_their_flags_exist() {
    let failures = check_all_pages(
        |page| {
            let code = code_of_page(page).into_iter();
            let commands = code.flat_map(|(line, code)| {
                let commands = invocations(&code).into_iter();
                commands.map(move |command| (line, command))
            });
            commands.collect()
        },
        |args| {
            let read = parse_command_line(args);
            read.map_err(|error| format!("raftlookupd {}: {error}", args.join(" ")))
        },
    );
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Returns the inline code of a page, and the commands in its blocks.
fn code_of_page(page: &Page) -> Vec<(usize, String)> {
    let blocks = page
        .blocks
        .iter()
        .filter_map(|(line, block)| Some((*line, block.commands()?)));
    page.code_spans.iter().cloned().chain(blocks).collect()
}

/// Returns the arguments of each invocation of `raftlookupd`, or of `rl`, its short form on Kubernetes.
fn invocations(code: &str) -> Vec<Vec<String>> {
    let joined = code.replace("\\\n", " ").replace(" 2>", " >");
    let without_notes = joined.lines().filter_map(|line| line.split(" #").next());
    let parts = without_notes.flat_map(|line| line.split([';', '|', '&', '(', ')', '<', '>']));
    let commands = parts.filter_map(|part| {
        let part = part
            .trim()
            .trim_start_matches("$ ")
            .trim_start_matches("runuser -u raftlookupd -- ");
        let mut words = part
            .split_whitespace()
            .skip_while(|word| ["do", "then"].contains(word));
        let program = words.next()?;
        let words = words.map(|word| word.trim_matches(['\'', '"', '[', ']']));
        ["raftlookupd", "rl"]
            .contains(&program)
            .then(|| without_placeholders(words))
    });
    commands.collect()
}

/// Removes placeholders such as `TOPIC` or `$E`. A variable that is the value of a flag becomes an address.
fn without_placeholders<'a>(words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let is_name = |part: &str| {
        let is_upper = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit();
        part.len() > 1 && part.chars().all(is_upper) && !part.starts_with(char::is_numeric)
    };
    let mut kept: Vec<String> = Vec::new();
    for word in words {
        let value = word.split_once('=').map_or(word, |(_, value)| value);
        let is_value = |flag: &String| flag.starts_with("--") && !flag.contains('=');
        let is_placeholder =
            word.contains("...") || value.starts_with('$') || value.split([':', ',']).any(is_name);
        if word.starts_with('$') && kept.last().is_some_and(is_value) {
            kept.push("host1:4161".into());
        } else if !is_placeholder {
            kept.push(word.into());
        }
    }
    kept
}

/// Parses a command line like the program does.
fn parse_command_line(args: &[String]) -> Result<()> {
    let args = || args.iter().map(OsString::from);
    if args().next().is_some_and(|first| first == "check-config") {
        // With `--version`, the flags are parsed, but no file is read.
        return config::load(args().skip(1).chain(["--version".into()]), [], "host1").map(drop);
    }
    // Commands need not be complete, because `--help` ends parsing before required arguments are checked.
    match select_action(args().chain(["--help".into()]))? {
        CliAction::RunMember(_) => config::load(args(), [], "host1").map(drop),
        CliAction::RunCommand(_) | CliAction::Print(_) => Ok(()),
    }
}

#[test]
fn flags_and_variables_exist() {
    let completions = Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
        .args(["completion", "bash"])
        .output()
        .unwrap();
    let completions = String::from_utf8(completions.stdout).unwrap();
    let flags: BTreeSet<&str> = completions
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .filter(|word| word.starts_with("--"))
        .collect();
    assert!(flags.contains("--data-path"), "{flags:?}");
    let is_variable = |name: &str| {
        let flag = name.strip_prefix("RAFTLOOKUPD_").unwrap_or_default();
        let flag = format!("--{}", flag.to_lowercase().replace('_', "-"));
        name == "RAFTLOOKUPD_TOKEN" || flags.contains(flag.as_str())
    };
    let failures = check_all_pages(code_of_page, |code| {
        let words = code.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
        let variables = words.filter(|word| word.starts_with("RAFTLOOKUPD_"));
        let unknown = variables.filter(|name| !is_variable(name));
        let flag = code.split(['=', ' ']).next().unwrap_or_default();
        let is_flag = flag.starts_with("--") && flag.len() > 2;
        let is_known = !is_flag || flags.contains(flag) || FOREIGN_FLAGS.contains(&flag);
        let unknown: Vec<&str> = unknown.chain((!is_known).then_some(flag)).collect();
        if unknown.is_empty() {
            Ok(())
        } else {
            Err(unknown.join(" "))
        }
    });
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn the_reference_has_every_setting() {
    let file = "docs/reference.md";
    let reference = read_repo_file(file);
    let (before, rest) = reference.split_once(SETTINGS_START).expect(SETTINGS_START);
    let (_, after) = rest.split_once(SETTINGS_END).expect(SETTINGS_END);
    let tables = setting_tables();
    let text = format!("{before}{SETTINGS_START}\n\n{tables}{SETTINGS_END}{after}");
    if std::env::var_os("RENEW").is_some() {
        std::fs::write(repo_root().join(file), text).unwrap();
    } else {
        assert!(
            reference == text,
            "{file} is out of date: run RENEW=1 cargo test --test docs every_setting"
        );
    }
}

/// Formats a heading and a table for each group of flags in a member's usage text.
fn setting_tables() -> String {
    let usage = config::usage().replace(", with one dash or two:", ":");
    let start = usage.find("nsqlookupd's flags:").unwrap();
    let (flags, _) = usage[start..].split_once("\n\nEach flag can also").unwrap();
    let tables = flags.split("\n\n").map(|group| {
        let rows: String = group.split("\n  -").skip(1).map(setting_row).collect();
        let heading = group.split(":\n").next().unwrap();
        format!("### {heading}\n\n| flag | default | meaning |\n|---|---|---|\n{rows}\n")
    });
    tables.collect()
}

/// Formats a table row from a flag's entry in the usage text, which is given without its first dash.
fn setting_row(usage: &str) -> String {
    // raftlookupd's own flags are in columns. nsqlookupd's flags have their help on the next line.
    let (flag, help) = match usage.strip_prefix('-') {
        Some(own) => {
            let mut words = own.splitn(3, ' ');
            let (flag, _) = (words.next().unwrap(), words.next());
            (flag, words.next().unwrap())
        }
        None => {
            let (first, help) = usage.split_once('\n').unwrap();
            (first.split(' ').next().unwrap(), help)
        }
    };
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let (meaning, default) = help.rsplit_once(" (default").unwrap_or((&help, ""));
    let default = default.trim_start_matches([':', ' ']);
    let default = default.strip_suffix(')').unwrap_or(default);
    let default = default.strip_prefix("to ").unwrap_or(default);
    let meaning = meaning
        .trim_end_matches(',')
        .replace("<addr>:<port>", "`<addr>:<port>`");
    let default = default.trim_matches('"').trim();
    format!("| `--{flag}` | {default} | {meaning} |\n")
}

#[test]
fn endpoints_and_metrics_exist() {
    let mut names = BTreeSet::new();
    // The changelog also mentions names that were removed.
    for file in page_paths().iter().filter(|file| *file != "CHANGELOG.md") {
        for (_, code) in parse_page(file).code_spans {
            names.extend(endpoint_path(&code).or_else(|| metric_name(&code)));
        }
    }
    assert!(
        names.contains("/lookup") && names.contains("nsqlookup_alarm"),
        "{names:?}"
    );
    let names: Vec<String> = names.into_iter().collect();
    let dir = tempfile::tempdir().unwrap();
    let story = dir.path().join("names.sh");
    let script = format!("names='{}'\n{PRINT_UNKNOWN_SCRIPT}", names.join(" "));
    std::fs::write(&story, script).unwrap();
    let title = "the names of endpoints and metrics";
    if let Some(unknown) = run_story(title, &Page::default(), ALL_LINES, &story) {
        assert_eq!(unknown, "");
    }
}

fn endpoint_path(code: &str) -> Option<String> {
    let methods = ["GET ", "POST ", "PUT "];
    let code = methods
        .iter()
        .fold(code, |code, method| code.trim_start_matches(method));
    let path = code.split(['?', '[', ' ']).next()?;
    let is_path = path.len() > 1 && path.starts_with('/') && !path.starts_with("//");
    let is_dir = FILE_SYSTEM_PATHS.iter().any(|dir| path.starts_with(dir));
    (is_path && !is_dir).then(|| path.into())
}

fn metric_name(code: &str) -> Option<String> {
    let name = code.split('{').next()?;
    name.starts_with("nsqlookup_").then(|| name.into())
}

#[test]
fn source_files_exist() {
    let mut files = Vec::new();
    for dir in ["bench", "deploy", "docs", "raft", "src", "storage", "tests"] {
        collect_files(&repo_root().join(dir), &mut files);
    }
    let failures = check_all_pages(
        |page| page.code_spans.clone(),
        |code| {
            let is_file = [".rs", ".txt", ".js"].iter().any(|end| code.ends_with(end));
            let name = code
                .rsplit_once('*')
                .map_or(code.as_str(), |(_, name)| name);
            let name = name.trim_start_matches('/');
            if !is_file || code.contains(' ') || files.iter().any(|file| file.ends_with(name)) {
                Ok(())
            } else {
                Err(code.clone())
            }
        },
    );
    assert!(failures.is_empty(), "{failures:#?}");
}

fn collect_files(dir: &Path, files: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_files(&path, files);
        } else {
            files.push(path.display().to_string());
        }
    }
}

#[test]
fn invocations_are_found_in_code() {
    let code = "for a in b; do raftlookupd import --to $a \\\n --dry-run; done # raftlookupd x\n\
                E=1 | rl status > 'f'\ninstall raftlookupd\nraftlookupd explain TOPIC [A:PORT] --since=DURATION";
    let found = invocations(code).into_iter().map(|words| words.join(" "));
    let expected = ["import --to host1:4161 --dry-run", "status", "explain"];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}
