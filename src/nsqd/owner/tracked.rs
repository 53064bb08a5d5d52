//! Counts the changes of a value, so that nobody has to remember to. PURE.

use std::ops::Deref;

/// A value that can be read freely, but changed only through [`edit`](Self::edit).
#[derive(Debug, Default)]
pub(super) struct Tracked<T> {
    value: T,
    revision: u64,
}

impl<T> Tracked<T> {
    /// Raises the revision even if nothing is changed, so code that runs at every tick checks first.
    pub(super) fn edit(&mut self) -> &mut T {
        self.revision += 1;
        &mut self.value
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }
}

impl<T> Deref for Tracked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
