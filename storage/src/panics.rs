//! Catches the panics of code that is known to panic on damaged data, and tells a panic hook that they are expected.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and returns the message of its panic as an error. Whatever `work` was building must not be used after
/// that.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let was_expected = IS_EXPECTED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_EXPECTED.set(was_expected);
    result.map_err(|payload| panic_message(&*payload).into())
}

/// Whether this crate would catch a panic on the current thread, and handle it as damage.
pub fn is_expected() -> bool {
    IS_EXPECTED.get()
}

/// The message of a panic.
pub fn panic_message(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("no reason given")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_are_expected_only_while_they_are_caught() {
        let outer = catch(|| (catch(|| panic!("page {}", 7)), is_expected()));
        assert_eq!(outer, Ok((Err::<(), _>("page 7".into()), true)));
        assert!(!is_expected());
    }
}
