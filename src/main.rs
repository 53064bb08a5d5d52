//! Runs the program: parses the command line, runs the command, and reports errors.

mod runtime;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use raftlookupd::cli::{CliAction, parse_args, print_text};
use raftlookupd::config::{self, Config, Invocation};
use raftlookupd::error::{CliError, Error, Result};
use raftlookupd::logging::{Log, LogSettings};
use raftlookupd::server::restart::restart;
use raftlookupd::server::{signals, system_limits};
use raftlookupd::version;
use runtime::block_on;

fn main() -> ExitCode {
    system_limits::disable_huge_pages();
    let mut args = std::env::args_os();
    let program = args.next().unwrap_or_default();
    match parse_args(&program, args) {
        Ok(CliAction::RunMember(args)) => member_main(args),
        Ok(CliAction::RunCommand(command)) => {
            exit_on_spawn_failure(|reason| print_error(&format!("raftlookupd: {reason}")));
            let checked = system_limits::check_for_command().map_err(CliError::from);
            command_exit_code(checked.and_then(|workers| block_on(workers, command.run())))
        }
        Ok(CliAction::Print(text)) => print_result(&text),
        Err(error) => report_error(log_fatal, &error),
    }
}

/// Ends the process with one line if a library panics because it cannot start a thread. Only the panicking thread would
/// end otherwise, and the rest of the process would wait for it.
fn exit_on_spawn_failure(report: impl Fn(&str) + Send + Sync + 'static) {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let Some(reason) = system_limits::describe_spawn_failure(info) else {
            return default_hook(info);
        };
        report(&reason);
        std::process::exit(1);
    }));
}

/// Reports the failure of a command, and returns its exit status.
fn command_exit_code(result: std::result::Result<ExitCode, CliError>) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(error) => {
            for problem in error.reason.lines() {
                print_error(&format!("raftlookupd: {problem}"));
            }
            ExitCode::from(error.kind.exit_code())
        }
    }
}

/// Prints help or the version to standard output.
fn print_result(text: &str) -> ExitCode {
    let printed = print_text(&format!("{}\n", text.trim_end()));
    command_exit_code(printed.map(|()| ExitCode::SUCCESS))
}

/// Runs a member, unless the flags request help or the version.
fn member_main(args: Vec<OsString>) -> ExitCode {
    let hostname = gethostname::gethostname();
    match config::load(args, std::env::vars_os(), &hostname.to_string_lossy()) {
        Ok(Invocation::Help) => {
            print_error(&config::usage());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Version) => print_result(&version::full_text()),
        Ok(Invocation::Member { config, warnings }) => {
            let settings = config.log_settings();
            let workers = match system_limits::check_for_member() {
                Ok(workers) => workers,
                Err(error) => return report_error(|reason| settings.fatal(reason), &error),
            };
            let hook_settings = settings.clone();
            exit_on_spawn_failure(move |reason| hook_settings.fatal(reason));
            let (log, log_guard) = settings.start();
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            #[cfg(feature = "profiles")]
            runtime::start_allocator_thread();
            let result = block_on(workers, run_member(*config, log));
            if let Err(error) = &result
                && needs_restart(error)
            {
                tracing::warn!(%error, "starting again");
                drop(log_guard);
                settings.fatal(&format!(
                    "cannot start again: {}; start the member yourself, with the same settings",
                    restart()
                ));
                return ExitCode::FAILURE;
            }
            match result {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => report_error(|reason| log_guard.fatal(reason), &error),
            }
        }
        Err(error) => report_error(log_fatal, &error),
    }
}

async fn run_member(config: Config, log: Log) -> Result<()> {
    let stop = signals::shutdown_signal(config.stop_on_stdin_eof)?;
    signals::handle_hangup(&config)?;
    match raftlookupd::server::run(config, log, stop.clone()).await {
        // The signal has arrived while the member was closing its ports in order to start again.
        Err(error) if needs_restart(&error) && stop.is_cancelled() => Ok(()),
        ended => ended,
    }
}

/// Whether a new process can mend what has stopped the member.
fn needs_restart(error: &Error) -> bool {
    matches!(
        error,
        Error::Fatal(raftlookupd_raft::Error::DataPathOutdated(_))
    )
}

/// Logs an error that occurs before the configuration is known.
fn log_fatal(reason: &str) {
    LogSettings::default().fatal(reason);
}

fn report_error(fatal: impl FnOnce(&str), error: &Error) -> ExitCode {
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
        Error::Usage(_) | Error::InconsistentSetting { .. } => {
            print_error(&format!("{error}\n(see --help)"));
        }
        error => fatal(&error.to_string()),
    }
    ExitCode::from(error.exit_code())
}

/// Prints to standard error. If that fails, there is nowhere left to report it.
fn print_error(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", text.trim_end());
}
