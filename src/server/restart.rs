//! Starts the member again in the same process, after its data path has turned out to be an older copy.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::text::user_file;

/// Replaces this process by a new one with the same arguments. The process id stays the same, so a service manager sees
/// no failure. Returns the reason if that is impossible, for example after the executable was replaced.
pub fn restart() -> String {
    // The new process would wait for the pipe for ever, or take it for an empty file and run with the defaults.
    if let Some(pipe) = user_file::find_read_once() {
        return format!(
            "{} is not a regular file, and can be read only once",
            pipe.display()
        );
    }
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(name).args(args).exec(),
        Err(error) => error,
    };
    error.to_string()
}
