//! Recomputes all that the owner stores twice, so that a forgotten update fails in the step that forgets it. PURE.
//!
//! This takes time in proportion to the whole state, so only tests call it. Each part checks its own private fields.

use std::collections::BTreeMap;

use super::Owner;

impl Owner {
    /// Checks the counts, flags and indexes against the records that they summarize.
    ///
    /// # Panics
    /// If one of them differs.
    pub fn check_invariants(&self) {
        self.sessions.check_invariants();
        self.check_sessions_of_producers();
        self.check_batch_invariants();
        self.check_receipt_invariants();
        self.check_waiting_invariants();
        self.check_outage_invariants();
        self.member_deletions
            .check_invariants(|session| self.sessions.get(&session).is_some());
    }

    fn check_sessions_of_producers(&self) {
        let mut by_producer = BTreeMap::<_, Vec<_>>::new();
        for (id, session) in self.sessions.iter() {
            by_producer.entry(&session.producer).or_default().push(*id);
        }
        for (id, producer) in self.producers.iter() {
            let open = by_producer.remove(id).unwrap_or_default();
            assert_eq!(
                producer.lifecycle.sessions(),
                open,
                "the sessions of {id:?}"
            );
            producer.names.check_invariants();
        }
        assert!(
            by_producer.is_empty(),
            "sessions without a producer: {by_producer:?}"
        );
    }
}
