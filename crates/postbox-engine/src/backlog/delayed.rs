//! Claims delayed events that become due before the cursor passes their page.
//!
//! Such an event has no held row yet. It is sent as if it had one, without waiting for the rest of its page.

use super::page::{DelayedEvent, Page, page};
use super::{Backlog, first_claim};
use crate::{ClaimLimit, Claimed};
use std::collections::BTreeSet;
use std::time::Duration;

impl<M: Clone> Backlog<M> {
    /// Appends delayed events that are due at `now` to `claimed`, up to `limit`. Returns the time until the next check.
    ///
    /// All held rows due by `now` must already be claimed. An event overtakes an earlier event of its key only if that
    /// event is due later.
    pub(super) fn claim_due(&mut self, claimed: &mut Vec<Claimed>, now: i64, limit: ClaimLimit) -> Option<Duration> {
        // Leading pages that wait only for woken events wake no more; their other delayed events become held rows.
        // Otherwise one event after another could keep the cursor from passing.
        let open = self.pages.iter().position(|page| page.undecided > page.woken)?;
        let (mut bytes, mut more) = (claimed.iter().map(|c| c.event.bytes()).sum::<usize>(), false);
        let mut held_soon = BTreeSet::new();
        for n in 0..self.pages.len() {
            let delayed = &mut self.pages[n].delayed;
            let (due, mut stay) =
                (delayed.split_off(delayed.partition_point(|delayed| delayed.until > now)), Vec::new());
            for delayed in due.into_iter().rev() {
                let (key, ticket, size) = (delayed.event.key(), delayed.ticket, delayed.event.bytes());
                let soon = n < open || held_soon.contains(&key);
                let fits = claimed.is_empty() || claimed.len() < limit.events_max && bytes + size <= limit.bytes_max;
                self.delayed_starved |= !(soon || fits);
                // A released or unseen event may precede this one in its key.
                more |= !(soon || fits && self.released_tickets.is_empty() && ticket < self.next_unseen);
                if soon {
                    held_soon.insert(key);
                }
                if soon || more {
                    stay.push(delayed);
                    continue;
                }
                self.pages[n].wake(delayed);
                if self.keys.contains_key(&key) {
                    self.hold_as_waiting(ticket);
                    continue;
                }
                let entry = self.pages[n].entry(ticket).expect("the ticket belongs to this page");
                entry.is_claimed = true;
                claimed.extend(entry.event.as_ref().map(|event| first_claim(ticket, event, true)));
                (self.claimed_in_pages, bytes) = (self.claimed_in_pages + 1, bytes + size);
            }
            self.pages[n].delayed.extend(stay.into_iter().rev());
        }
        let next = |page: &Page<M>| page.delayed.iter().rev().map(|delayed| delayed.until).find(|until| *until > now);
        let next = || self.pages.range(open..).filter_map(next).min();
        if more { Some(Duration::ZERO) } else { Some(Duration::from_micros(next()?.abs_diff(now))) }
    }

    /// Returns a released event to its page's delayed events, where the next `claim_due` finds it.
    pub(super) fn defer_again(&mut self, ticket: u64, until: i64) {
        let Some(event) = self.decide(ticket) else { return };
        let page = page(&mut self.pages, ticket).expect("`decide` found this page");
        let delayed = DelayedEvent { until, ticket, event };
        page.delayed.insert(page.delayed.partition_point(|other| other.order() < delayed.order()), delayed);
    }
}
