//! Lets an HTTP request wait for the commands that got their response before it, so that one member behaves like one
//! nsqlookupd. A request chooses the receipt for which it waits at most three times, so a busy nsqd cannot starve it.

use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::time::timeout_at;

use super::OwnerHandle;
use crate::nsqd::owner::{MonotonicTime, ReceiptId, ReceiptScope};

/// What a request found when it arrived.
struct EarlierCommands {
    receipt: Option<ReceiptId>,
    /// The time of the request, if it has to wait for a withheld REGISTER.
    arrived_at: Option<MonotonicTime>,
}

impl OwnerHandle {
    /// Returns a future that waits until responses show the receipts from before this call, and the REGISTERs that had
    /// just been withheld.
    pub(crate) fn wait_for_earlier_commands<'a>(
        &'a self,
        scope: ReceiptScope<'a>,
        deadline: Instant,
    ) -> impl Future<Output = ()> + use<'a> {
        let earlier = self.find_earlier_commands(scope);
        async move {
            if let Some(earlier) = earlier {
                // Boxed, so that the futures of requests that do not wait stay small.
                Box::pin(self.settle(earlier, scope, deadline)).await;
            }
        }
    }

    /// Waits until responses show the REGISTERs that have just been withheld. Without one, it waits for no receipt.
    pub(crate) async fn wait_for_withheld_registers(
        &self,
        scope: ReceiptScope<'_>,
        deadline: Instant,
    ) {
        let earlier = self.find_earlier_commands(scope);
        if let Some(earlier) = earlier.filter(|earlier| earlier.arrived_at.is_some()) {
            Box::pin(self.settle(earlier, scope, deadline)).await;
        }
    }

    /// Waits until responses show the receipts from before this call, but not for withheld REGISTERs.
    pub(crate) async fn wait_for_earlier_receipts(
        &self,
        scope: ReceiptScope<'_>,
        deadline: Instant,
    ) {
        let receipt = self.lock().owner.last_unsettled_receipt(scope);
        if let Some(receipt) = receipt {
            self.wait_for_receipt(receipt, deadline).await;
        }
    }

    fn find_earlier_commands(&self, scope: ReceiptScope<'_>) -> Option<EarlierCommands> {
        // Most requests need not lock the owner.
        if !self.pending.has_unsettled_commands.load(Ordering::Acquire) {
            return None;
        }
        let state = self.lock();
        let now = state.now().monotonic;
        let receipt = state.owner.last_unsettled_receipt(scope);
        let arrived_at = state
            .owner
            .find_awaited_register(now, scope, now)
            .map(|_| now);
        (receipt.is_some() || arrived_at.is_some()).then_some(EarlierCommands {
            receipt,
            arrived_at,
        })
    }

    async fn settle(&self, earlier: EarlierCommands, scope: ReceiptScope<'_>, deadline: Instant) {
        if let Some(arrived_at) = earlier.arrived_at {
            self.wait_for_withheld(scope, arrived_at, deadline).await;
            // With `--nsqd-ack=receipt`, a REGISTER that has taken effect is a receipt that is newer than the request.
            self.wait_for_earlier_receipts(scope, deadline).await;
        } else if let Some(receipt) = earlier.receipt {
            self.wait_for_receipt(receipt, deadline).await;
        }
    }

    async fn wait_for_withheld(
        &self,
        scope: ReceiptScope<'_>,
        arrived_at: MonotonicTime,
        deadline: Instant,
    ) {
        while Instant::now() < deadline {
            // Subscribes under the lock, so that the end of the REGISTER's wait cannot be missed.
            let (mut ended, remaining) = {
                let mut state = self.lock();
                let now = state.now().monotonic;
                let Some((register, remaining)) =
                    state.owner.find_awaited_register(now, scope, arrived_at)
                else {
                    return;
                };
                let sender = state.awaited_registers.entry(register).or_default();
                (sender.subscribe(), remaining)
            };
            let until = deadline.min(Instant::now() + remaining);
            // Either way, the next iteration decides whether to go on waiting.
            let _ = timeout_at(until.into(), ended.changed()).await;
        }
    }
}
