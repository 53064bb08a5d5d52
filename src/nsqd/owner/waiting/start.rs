//! Decides which REGISTERs of a starting nsqd are answered before they are committed. PURE.
//!
//! A starting nsqd registers all its names, one at a time and at one lookupd after the other. Until it has finished, it
//! does not fetch the channels of new topics, so those channels miss their first messages. Fast commits add up as
//! well: 1,000 names at 10 ms each take half a minute at three members.
//!
//! With `--fast-nsqd-start=on`, a session that has not sent its first PING stops waiting once it has passed both
//! thresholds below. Each threshold protects clients that rely on `OK`: the count protects a small client from one
//! stalled commit, and the time protects the clients of a fast cluster.

use std::time::Duration;

use raftlookupd_raft::storage::registry::db::SharedRegistrationKey;

/// This many REGISTERs of a session always wait.
const MIN_WAITING_REGISTERS: u32 = 24;

/// The REGISTERs of a session wait at least this long in total.
const MIN_WAIT_TIME: Duration = Duration::from_millis(250);

/// The REGISTERs that a session has sent one at a time before its first PING.
#[derive(Debug, Default)]
pub(super) struct StartProgress {
    registers: u32,
    waited: Duration,
    /// The name in the last REGISTER, unless that command was pipelined.
    last_name: Option<SharedRegistrationKey>,
}

impl StartProgress {
    /// Records a REGISTER. Returns whether it may be answered without waiting.
    pub(super) fn register(&mut self, name: &SharedRegistrationKey, is_pipelined: bool) -> bool {
        // Pipelined commands wait together, so their waits do not add up.
        if is_pipelined {
            self.last_name = None;
            return false;
        }
        // A client that retries a command wants `OK`, and would otherwise never get it.
        let is_retry = self.last_name.replace(name.clone()).as_ref() == Some(name);
        self.registers = self.registers.saturating_add(1);
        !is_retry && self.registers > MIN_WAITING_REGISTERS && self.waited >= MIN_WAIT_TIME
    }

    /// Records the wait of a REGISTER.
    pub(super) fn record_wait(&mut self, name: &SharedRegistrationKey, waited: Duration) {
        if self.last_name.as_ref() == Some(name) {
            self.waited += waited;
        }
    }
}
