//! Collects the delivery reports of batches in flight, and wakes each `send` call when its batch is complete.
//!
//! Only failures are stored, so a successful report costs one atomic subtraction.

use postbox_engine::SendError;
use std::sync::atomic::{AtomicU32, Ordering::AcqRel, Ordering::Acquire, Ordering::Relaxed, Ordering::Release};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, Semaphore};

/// More than any relay has in flight, including cancelled batches with outstanding reports.
const SLOTS: usize = 64;

/// A fixed pool of slots, one per batch in flight.
pub(super) struct Batches {
    slots: Vec<Slot>,
    free: Mutex<Vec<usize>>,
    /// One permit per entry of `free`.
    permits: Semaphore,
}

/// The delivery reports of one batch.
#[derive(Default)]
struct Slot {
    /// The number of outstanding reports, plus one while the [`Ticket`] exists. Zero means that the slot is free.
    pending: AtomicU32,
    /// The index and error of each failed message.
    failed: Mutex<Vec<(u32, SendError)>>,
    done: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Batches {
    pub(super) fn new() -> Arc<Batches> {
        Arc::new(Batches {
            slots: (0..SLOTS).map(|_| Slot::default()).collect(),
            free: Mutex::new((0..SLOTS).collect()),
            permits: Semaphore::new(SLOTS),
        })
    }

    /// Reserves a slot for a batch, waiting until one is free.
    pub(super) async fn open(self: Arc<Batches>, messages: usize) -> Ticket {
        let messages = u32::try_from(messages).expect("a batch has fewer than 4 billion messages");
        self.permits.acquire().await.expect("the semaphore is never closed").forget();
        let slot = lock(&self.free).pop().expect("a permit stands for a free slot");

        self.slots[slot].pending.store(messages + 1, Release);
        Ticket { batches: self, slot, messages, not_enqueued: messages }
    }

    /// Estimates the outstanding reports of all batches. Overcounts by one per live ticket.
    pub(super) fn pending_messages(&self) -> usize {
        self.slots.iter().map(|slot| slot.pending.load(Relaxed) as usize).sum()
    }

    /// Records the outcome of the message identified by `opaque`.
    pub(super) fn report(&self, opaque: usize, outcome: Result<(), SendError>) {
        // The inverse of `Ticket::opaque`.
        let slot = opaque >> 32;
        let message = opaque as u32;
        if let Err(error) = outcome {
            lock(&self.slots[slot].failed).push((message, error));
        }
        self.close(slot, 1);
    }

    /// Subtracts `count` from the slot's pending reports, and wakes its caller or frees the slot if they were the last.
    fn close(&self, slot: usize, count: u32) {
        let still_pending = self.slots[slot].pending.fetch_sub(count, AcqRel) - count;
        match still_pending {
            // If the caller is not waiting yet, `Notify` stores a permit, so the wakeup is not lost.
            1 => self.slots[slot].done.notify_one(),
            0 => {
                lock(&self.slots[slot].failed).clear();
                lock(&self.free).push(slot);
                self.permits.add_permits(1);
            }
            _ => {}
        }
    }
}

/// A reserved slot. The slot is freed once the ticket is dropped and all outstanding reports have arrived.
pub(super) struct Ticket {
    batches: Arc<Batches>,
    slot: usize,
    messages: u32,
    /// Messages that are neither enqueued nor failed yet. No report will come for them if the ticket is dropped.
    not_enqueued: u32,
}

impl Ticket {
    /// Encodes the slot and message index in the value that librdkafka returns with the delivery report.
    pub(super) fn opaque(&self, message: usize) -> usize {
        self.slot << 32 | message
    }

    /// Records that one message was enqueued and will get a delivery report.
    pub(super) fn enqueued(&mut self) {
        self.not_enqueued -= 1;
    }

    /// Fails a message that was not enqueued and will get no delivery report.
    pub(super) fn fail(&mut self, message: usize, error: SendError) {
        // The failure below stands in for the delivery report, so dropping the ticket must not subtract this message again.
        self.enqueued();
        self.batches.report(self.opaque(message), Err(error));
    }

    /// Waits for all delivery reports. Cancel safe.
    pub(super) async fn reports(&self) {
        let slot = &self.batches.slots[self.slot];
        while slot.pending.load(Acquire) > 1 {
            // A stale permit from an earlier batch costs only one more iteration.
            slot.done.notified().await;
        }
    }

    /// Returns one outcome per message. Call it only after [`Ticket::reports`] has completed.
    pub(super) fn outcomes(self) -> Vec<Result<(), SendError>> {
        let mut outcomes: Vec<_> = (0..self.messages).map(|_| Ok(())).collect();
        for (message, error) in lock(&self.batches.slots[self.slot].failed).drain(..) {
            outcomes[message as usize] = Err(error);
        }
        outcomes
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.batches.close(self.slot, self.not_enqueued + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::SendErrorKind;

    fn error(text: &str) -> SendError {
        SendError::new(SendErrorKind::Failed, text)
    }

    #[tokio::test]
    async fn each_message_gets_its_outcome_and_the_slot_is_freed() {
        let batches = Batches::new();
        // With more rounds than slots, a leaked slot would make `open` hang.
        for _ in 0..3 * SLOTS {
            let mut ticket = batches.clone().open(3).await;
            ticket.enqueued();
            ticket.fail(1, error("local"));
            ticket.enqueued();

            let reports = batches.clone();
            let opaques = [ticket.opaque(2), ticket.opaque(0)];
            let reporter = std::thread::spawn(move || {
                reports.report(opaques[0], Err(error("reported")));
                reports.report(opaques[1], Ok(()));
            });

            ticket.reports().await;
            assert_eq!(ticket.outcomes(), [Ok(()), Err(error("local")), Err(error("reported"))]);
            reporter.join().unwrap();
        }
        assert_eq!(lock(&batches.free).len(), SLOTS);
    }

    #[tokio::test]
    async fn a_cancelled_batch_keeps_its_slot_until_its_reports_arrive() {
        let batches = Batches::new();
        let mut ticket = batches.clone().open(3).await;
        ticket.enqueued();
        let opaque = ticket.opaque(0);

        drop(ticket);
        assert_eq!(lock(&batches.free).len(), SLOTS - 1);

        batches.report(opaque, Err(error("late")));
        assert_eq!(lock(&batches.free).len(), SLOTS);

        // This reuses the slot. If the late error were still in it, `outcomes` would panic.
        let ticket = batches.clone().open(0).await;
        ticket.reports().await;
        assert_eq!(ticket.outcomes(), []);
        assert_eq!(lock(&batches.free).len(), SLOTS);
    }
}
