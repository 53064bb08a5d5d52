//! Runs the program: parses the command line, runs the command, and reports errors.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use raftlookupd::commands::{Chosen, choose_as, print_text};
use raftlookupd::config::{self, Config, Invocation};
use raftlookupd::error::{Error, Failed, Result};
use raftlookupd::logging::{Log, LogSettings};
use raftlookupd::{signals, system_limits, version};

/// Returns more memory to the system after many small allocations, and supports heap profiles.
#[cfg(feature = "profiles")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_default();
    match choose_as(&program, words) {
        Ok(Chosen::Member(words)) => member(words),
        Ok(Chosen::Command(command)) => command_exit_code(in_runtime(command.run())),
        Ok(Chosen::Print(text)) => print_result(&text),
        Err(error) => failed(fatal, &error),
    }
}

/// Reports the failure of a command, and returns its exit status.
fn command_exit_code(ended: std::result::Result<ExitCode, Failed>) -> ExitCode {
    match ended {
        Ok(code) => code,
        Err(failed) => {
            print_error(&format!("raftlookupd: {failed}"));
            ExitCode::from(failed.kind.exit_code())
        }
    }
}

/// Prints help or the version to standard output.
fn print_result(text: &str) -> ExitCode {
    let printed = print_text(&format!("{}\n", text.trim_end()));
    command_exit_code(printed.map(|()| ExitCode::SUCCESS))
}

/// Runs a member, unless the flags request help or the version.
fn member(words: Vec<OsString>) -> ExitCode {
    let hostname = gethostname::gethostname();
    match config::read(words, std::env::vars_os(), &hostname.to_string_lossy()) {
        Ok(Invocation::Help) => {
            print_error(&config::usage());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Version) => print_result(&version::lines()),
        Ok(Invocation::Member { config, warnings }) => {
            let settings = config.log();
            if let Err(error) = system_limits::check() {
                return failed(|reason| settings.fatal(reason), &error);
            }
            let (log, end) = settings.start();
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            let ended = in_runtime(run_member(*config, log));
            if let Err(error @ Error::Failed(raftlookupd_raft::Error::Outdated(_))) = &ended {
                tracing::warn!(%error, "starting again");
                drop(end);
                settings.fatal(&format!("cannot start again: {}", restart()));
                return ExitCode::FAILURE;
            }
            exit_code(|reason| end.fatal(reason), ended)
        }
        Err(error) => failed(fatal, &error),
    }
}

/// Replaces this process by a new one with the same arguments. The process id stays the same, so a service manager sees
/// no failure. Returns the error if that is impossible, for example after the executable was replaced.
fn restart() -> std::io::Error {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(name).args(words).exec(),
        Err(error) => error,
    }
}

async fn run_member(config: Config, log: Log) -> Result<()> {
    let stop = signals::stop_when_told(config.stop_on_stdin_eof)?;
    signals::ignore_hangup()?;
    raftlookupd::run(config, log, stop).await
}

fn in_runtime<T, E: From<Error>>(
    work: impl Future<Output = std::result::Result<T, E>>,
) -> std::result::Result<T, E> {
    let runtime = tokio::runtime::Runtime::new().map_err(|source| Error::System {
        action: "start the runtime",
        source,
    })?;
    let ended = runtime.block_on(work);
    // Blocking tasks must not delay the exit.
    runtime.shutdown_background();
    ended
}

fn exit_code(fatal: impl FnOnce(&str), result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(fatal, &error),
    }
}

/// Logs an error that occurs before the configuration is known.
fn fatal(reason: &str) {
    LogSettings::default().fatal(reason);
}

fn failed(fatal: impl FnOnce(&str), error: &Error) -> ExitCode {
    match error {
        Error::UnknownFlag(_) => {
            // Begins like nsqlookupd's usage, whose length would push the error off the screen.
            let text = format!("{error}\nUsage of raftlookupd: see raftlookupd --help");
            print_error(&text);
        }
        Error::UnknownCommand(_) => {
            let text = format!("raftlookupd: {error}\n(see raftlookupd help)");
            print_error(&text);
        }
        Error::Usage(_) | Error::Setting { .. } => print_error(&format!("{error}\n(see --help)")),
        error => fatal(&error.to_string()),
    }
    ExitCode::from(error.exit_code())
}

/// Prints to standard error. If that fails, there is nowhere left to report it.
fn print_error(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", text.trim_end());
}
