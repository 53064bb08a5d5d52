//! Follows the advice of `doctor`, by pasting its commands into a shell.

use std::process::Command;

use serde_json::Value;

use super::cli::{run_cli, run_command};
use super::wait_until;

/// The commands that change something.
const REMEDIES: [&str; 4] = ["apply ", "channel ", "topic ", "nsqds update"];

/// The errors and the warnings of `doctor --output=json`, in the form of the warnings.
pub fn sentences_of(result: &Value) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap().to_string();
    let errors = result["findings"].as_array().unwrap().iter().map(|error| {
        let [about, problem, advice, kind] =
            ["about", "problem", "advice", "kind"].map(|field| text(&error[field]));
        format!("{about}: {problem}. {advice} ({kind})")
    });
    errors
        .chain(result["warnings"].as_array().unwrap().iter().map(text))
        .collect()
}

/// Runs a command of each finding that has some, and checks that it succeeds, and that the finding goes. `choose` gets the
/// number of alternatives, and `topics` is the operator's file. Returns the commands.
pub fn follow_advice(
    ports: &[u16],
    topics: &str,
    mut choose: impl FnMut(usize) -> usize,
) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("FILE"), topics).unwrap();
    let endpoints = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}")));
    let diagnose = || sentences_of(&run_cli(ports, &["doctor", "--output=json"]).json());
    let mut followed = Vec::new();
    while let Some(finding) = diagnose()
        .into_iter()
        .find(|text| !remedies_in(text).is_empty())
    {
        assert!(
            followed.len() < 20,
            "the advice goes in circles: {followed:?}"
        );
        let remedies = remedies_in(&finding);
        let remedy = remedies[choose(remedies.len())];
        let mut shell = Command::new("sh");
        shell
            .args([
                "-c",
                &format!("\"$0\" {remedy} 2>&1 </dev/null"),
                env!("CARGO_BIN_EXE_raftlookupd"),
            ])
            .env("RAFTLOOKUPD_ENDPOINTS", endpoints.join(","))
            .current_dir(&directory)
            .stdout(std::process::Stdio::piped());
        let output = run_command(&mut shell);
        assert_eq!(output.code, Some(0), "{remedy}, for {finding}: {output:?}");
        wait_until(&format!("{remedy} has ended {finding}"), || {
            diagnose()
                .iter()
                .all(|other| subject_and_kind(other) != subject_and_kind(&finding))
        });
        followed.push(remedy.to_string());
    }
    followed
}

/// The arguments of each remedy in a text. A command ends with its clause.
fn remedies_in(text: &str) -> Vec<&str> {
    let clauses = text.split(". ").flat_map(|sentence| sentence.split(", "));
    clauses
        .filter_map(|clause| Some(clause.split_once("raftlookupd ")?.1))
        .filter(|args| REMEDIES.iter().any(|start| args.starts_with(start)))
        .collect()
}

fn subject_and_kind(finding: &str) -> [Option<&str>; 2] {
    [finding.split(": ").next(), finding.rsplit(' ').next()]
}
