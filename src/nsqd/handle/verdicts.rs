//! Waits for the verdict of a command: for its commit, its barrier or its receipt, until its deadline.

use std::sync::MutexGuard;
use std::time::Instant;

use tokio::sync::oneshot;

use super::state::OwnerState;
use super::{CommandOutcome, OwnerHandle, read_or_empty};
use crate::nsqd::owner::{CommandReply, ReceiptId, Ticket, Verdict};

/// What a command waits for.
pub(super) enum AwaitedReply {
    Ready(Verdict),
    Receipt {
        receipt: ReceiptId,
        deadline: Instant,
    },
    Barrier {
        ticket: TicketGuard,
        deadline: Instant,
    },
    Verdict {
        ticket: TicketGuard,
        receiver: oneshot::Receiver<Verdict>,
        deadline: Instant,
    },
}

/// Expires its ticket if the waiting task is dropped.
pub(super) struct TicketGuard {
    handle: OwnerHandle,
    ticket: Ticket,
    is_armed: bool,
}

impl TicketGuard {
    fn expire(mut self) -> Verdict {
        self.is_armed = false;
        self.handle.expire(self.ticket)
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if self.is_armed {
            self.handle.expire(self.ticket);
        }
    }
}

impl OwnerHandle {
    pub(super) fn outcome(&self, awaited: AwaitedReply) -> CommandOutcome {
        if let AwaitedReply::Ready(verdict) = awaited {
            return CommandOutcome::Ready(verdict);
        }
        let handle = self.clone();
        CommandOutcome::Waiting {
            is_throttled: matches!(awaited, AwaitedReply::Receipt { .. }),
            verdict: Box::pin(async move { handle.wait(awaited).await }),
        }
    }

    /// Registers the waiter for a reply before it unlocks the owner, so the reply cannot be missed. Without a given
    /// deadline, the reply's own timeout applies.
    pub(super) fn prepare_wait(
        &self,
        mut state: MutexGuard<'_, OwnerState>,
        reply: CommandReply,
        fixed_deadline: Option<Instant>,
    ) -> AwaitedReply {
        let deadline = |timeout| fixed_deadline.unwrap_or_else(|| Instant::now() + timeout);
        let awaited = match reply {
            CommandReply::Now(verdict) => AwaitedReply::Ready(verdict),
            CommandReply::WaitForBarrier(ticket, timeout) => AwaitedReply::Barrier {
                ticket: self.guard(ticket),
                deadline: deadline(timeout),
            },
            CommandReply::Throttle(receipt, timeout) => AwaitedReply::Receipt {
                receipt,
                deadline: deadline(timeout),
            },
            CommandReply::Wait(ticket, timeout) => {
                let (sender, receiver) = oneshot::channel();
                state.tickets.insert(ticket, sender);
                AwaitedReply::Verdict {
                    ticket: self.guard(ticket),
                    receiver,
                    deadline: deadline(timeout),
                }
            }
        };
        self.apply_effects(state);
        awaited
    }

    pub(super) async fn wait(&self, mut awaited: AwaitedReply) -> Verdict {
        loop {
            let (ticket, deadline) = match awaited {
                AwaitedReply::Ready(verdict) => return verdict,
                AwaitedReply::Receipt { receipt, deadline } => {
                    self.wait_for_receipt(receipt, deadline).await;
                    return Verdict::Done;
                }
                AwaitedReply::Barrier { ticket, deadline } => (ticket, deadline),
                AwaitedReply::Verdict {
                    mut ticket,
                    receiver,
                    mut deadline,
                } => match self.receive(ticket.ticket, receiver, &mut deadline).await {
                    Some(Verdict::NeedsBarrier) => (ticket, deadline),
                    Some(verdict) => {
                        ticket.is_armed = false;
                        return verdict;
                    }
                    None => return ticket.expire(),
                },
            };
            awaited = self.confirm(ticket, deadline).await;
        }
    }

    /// Waits until a receipt is settled. At the deadline, settles it by making it pending.
    pub(super) async fn wait_for_receipt(&self, receipt: ReceiptId, deadline: Instant) {
        let mut settled = self.pending.settled_receipt.subscribe();
        let reached = settled.wait_for(|settled| *settled >= receipt);
        if tokio::time::timeout_at(deadline.into(), reached)
            .await
            .is_ok()
        {
            return;
        }
        let node = self.node();
        let mut state = self.lock();
        let now = state.now();
        read_or_empty(node.as_ref(), |db| {
            state.owner.expire_receipts(now, receipt, Some(db));
        });
        self.apply_effects(state);
    }

    /// Waits for a verdict until the deadline, which the owner may extend.
    async fn receive(
        &self,
        ticket: Ticket,
        mut receiver: oneshot::Receiver<Verdict>,
        deadline: &mut Instant,
    ) -> Option<Verdict> {
        loop {
            if let Ok(verdict) = tokio::time::timeout_at((*deadline).into(), &mut receiver).await {
                return verdict.ok();
            }
            let state = self.lock();
            let Some(extension) = state.owner.extension(state.now(), ticket) else {
                // The verdict may have been sent while this task waited for the lock.
                return receiver.try_recv().ok();
            };
            *deadline = Instant::now() + extension;
        }
    }

    /// Waits for a barrier, then has the owner confirm the command.
    async fn confirm(&self, mut ticket: TicketGuard, deadline: Instant) -> AwaitedReply {
        let Some(node) = self.node() else {
            return AwaitedReply::Ready(ticket.expire());
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        if node.barrier(remaining).await.is_err() {
            return AwaitedReply::Ready(ticket.expire());
        }
        ticket.is_armed = false;
        let mut state = self.lock();
        let now = state.now();
        let reply = node.read(|db| state.owner.confirm(now, ticket.ticket, db));
        // The deadline covers the whole command, because nsqd waits for only one second.
        self.prepare_wait(state, reply, Some(deadline))
    }

    fn expire(&self, ticket: Ticket) -> Verdict {
        let mut state = self.lock();
        state.tickets.remove(&ticket);
        let now = state.now();
        let verdict = state.owner.expire(now, ticket);
        self.apply_effects(state);
        verdict
    }

    fn guard(&self, ticket: Ticket) -> TicketGuard {
        TicketGuard {
            handle: self.clone(),
            ticket,
            is_armed: true,
        }
    }
}
