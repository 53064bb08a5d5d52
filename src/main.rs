//! Runs the program: parses the command line, runs the command, and reports errors.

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

/// Returns more memory to the system after many small allocations, and supports heap profiles.
#[cfg(feature = "profiles")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options, which it reads before `main`. A variable in `.cargo/config.toml` could set them without unsafe
/// code, but `cargo install` ignores that file unless it is given a path.
///
/// One allocation per 512 KiB is sampled with its stack, as in Go's runtime; this cannot be enabled later. Unused memory
/// returns to the system after one second instead of ten. With the default of four arenas per core, a member is a third
/// larger and keeps growing slowly, because each arena keeps its own free space.
#[cfg(feature = "profiles")]
#[expect(
    unsafe_code,
    reason = "jemalloc finds its options by the name of a symbol"
)]
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to define. A reference to a byte array
// has the same layout, and this array ends with a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 75] =
    b"prof:true,prof_active:true,lg_prof_sample:19,dirty_decay_ms:1000,narenas:1\0";

/// A busy worker asks the kernel for ready sockets after this many tasks. It is tokio's default.
const EVENT_INTERVAL: u32 = 61;

/// How many ready sockets a worker takes at once. With tokio's default of 1,024, a fleet that connects overflows the workers'
/// queues. The overflow is served only rarely, so that some nsqds wait many times as long as others. With a number below
/// [`EVENT_INTERVAL`], the backlog stays in the kernel, which keeps it in order.
const MAX_IO_EVENTS_PER_TICK: usize = 32;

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
            let result = block_on(workers, run_member(*config, log));
            if let Err(error @ Error::Fatal(raftlookupd_raft::Error::DataPathOutdated(_))) = &result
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
    raftlookupd::server::run(config, log, stop).await
}

fn block_on<T, E: From<Error>>(
    workers: usize,
    future: impl Future<Output = std::result::Result<T, E>>,
) -> std::result::Result<T, E> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .event_interval(EVENT_INTERVAL)
        .max_io_events_per_tick(MAX_IO_EVENTS_PER_TICK)
        .enable_all()
        .build()
        .map_err(|source| Error::System {
            action: "start the runtime",
            source,
        })?;
    let result = runtime.block_on(future);
    // Blocking tasks must not delay the exit.
    runtime.shutdown_background();
    result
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
