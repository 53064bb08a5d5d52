//! Runs `raftlookupd completion` and `man`: generates shell completions and man pages from the
//! declared flags of all commands.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use clap_complete::Shell;

use crate::cli::output::write_stdout;
use crate::error::CliError;

/// What to generate.
#[derive(Debug, Subcommand)]
pub(crate) enum GenerateCommand {
    /// Prints completions for a shell
    #[command(after_help = "\
Examples:
  raftlookupd completion bash > /etc/bash_completion.d/raftlookupd
  raftlookupd completion zsh > /usr/local/share/zsh/site-functions/_raftlookupd
  raftlookupd completion fish > ~/.config/fish/completions/raftlookupd.fish")]
    Completion {
        /// The shell to generate completions for
        shell: Shell,
    },
    /// Writes a man page for each command to a directory
    #[command(after_help = "\
Example:
  raftlookupd man /usr/local/share/man/man1")]
    Man {
        /// The output directory, which is created if needed
        #[arg(value_name = "DIRECTORY")]
        directory: PathBuf,
    },
}

/// Prints completions, or writes man pages. `program` declares all commands and flags.
pub(crate) fn run(generate: &GenerateCommand, mut program: clap::Command) -> Result<(), CliError> {
    match generate {
        GenerateCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut program, "raftlookupd", &mut script);
            write_stdout(|out| out.write_all(&script)).map(drop)
        }
        GenerateCommand::Man { directory } => {
            write_man_pages(program, directory).map_err(|error| {
                let reason = format!("cannot write man pages to {}: {error}", directory.display());
                CliError::other(reason)
            })
        }
    }
}

fn write_man_pages(program: clap::Command, dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(program, dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::full_command;

    #[test]
    fn every_shell_completes_every_command() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut full_command(), "raftlookupd", &mut script);
            let script = String::from_utf8(script).unwrap();
            for word in "explain transfer-leader restore endpoints data-path".split(' ') {
                assert!(script.contains(word), "{word} in {shell}");
            }
        }
    }

    #[test]
    fn every_command_has_a_man_page() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("man1");
        let directory = dir.clone();
        run(&GenerateCommand::Man { directory }, full_command()).unwrap();
        for (page, text) in [
            ("raftlookupd.1", "initial\\-cluster"),
            ("raftlookupd-explain.1", "raftlookupd explain orders"),
            ("raftlookupd-topic-create.1", "\\-\\-endpoints"),
            ("raftlookupd-cluster-add.1", "\\-\\-wait"),
        ] {
            let written = std::fs::read_to_string(dir.join(page))
                .unwrap_or_else(|error| panic!("{page}: {error}"));
            assert!(written.contains(text), "{text} in {written}");
        }
    }
}
