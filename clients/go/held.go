package postbox

// This file tracks the leases that a worker holds, and how many more it wants. It has no clock and no I/O.

import (
	"slices"
	"sync"
	"time"
)

const (
	// A worker takes as many leases ahead as it has finished in aheadWindow, so slow handlers get none.
	aheadWindow = 100 * time.Millisecond
	aheadMax    = 64
	// A lease that has waited for waitMax goes back to the queue, where other workers can take it.
	waitMax = 500 * time.Millisecond
	// checkAfter is the age from which the database checks that a handler still has its lease.
	checkAfter = 2 * time.Second
)

type held struct {
	mutex    sync.Mutex
	slots    int
	waiting  []timedLease
	running  map[string]timedLease
	finished []time.Time
	// done has the leases that succeeded without a transaction, until the database knows that.
	done []string
	// unrecorded has the leases whose failure a stopping worker could not record.
	unrecorded []string

	// pausing counts the handlers that have asked for a pause, which the database may not know yet.
	pausing int
	// epoch grows with each sign of a pause. A lease from an earlier epoch is withdrawn: it must not start, and goes
	// back to the queue.
	epoch uint64
}

type timedLease struct {
	*lease
	since time.Time
}

// resize lets the running leases finish, even if they exceed the new number of slots.
func (h *held) resize(slots int) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.slots = slots
}

func (h *held) add(leases []*lease, now time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	for _, l := range leases {
		h.waiting = append(h.waiting, timedLease{l, now})
	}
}

// currentEpoch is the epoch of the leases from a call that begins now.
func (h *held) currentEpoch() uint64 {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return h.epoch
}

// withdraw applies to all leases that have not started, including those of a call in flight.
func (h *held) withdraw() {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.epoch++
}

// beginPause withdraws every lease that is requested before endPause.
func (h *held) beginPause() {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.pausing++
}

func (h *held) endPause() {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.pausing--
	h.epoch++
}

func (h *held) isWithdrawn(l *lease) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return h.isWithdrawnLocked(l)
}

func (h *held) isWithdrawnLocked(l *lease) bool { return h.pausing > 0 || l.epoch != h.epoch }

// start gives a free slot to the next lease, or returns nil.
func (h *held) start(isStopping bool, now time.Time) *lease {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	if len(h.waiting) == 0 || len(h.running) >= h.slots || isStopping || h.isWithdrawnLocked(h.waiting[0].lease) {
		return nil
	}

	next := h.waiting[0].lease
	h.waiting = slices.Delete(h.waiting, 0, 1)
	h.running[next.id] = timedLease{next, now}
	return next
}

// remainder says what is left to do for a lease that leaves its slot.
type remainder int

const (
	nothingToReport remainder = iota
	successToReport
	failureToReport
	// stillToRun means that the slot has skipped the lease, which then waits again.
	stillToRun
)

func (h *held) finish(l *lease, rest remainder, now time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	delete(h.running, l.id)

	switch rest {
	case stillToRun:
		h.waiting = append(h.waiting, timedLease{l, now})
		return
	case successToReport:
		h.done = append(h.done, l.id)
	case failureToReport:
		h.unrecorded = append(h.unrecorded, l.id)
	}

	h.finished = append(h.finished, now)
	if len(h.finished) > aheadMax {
		h.finished = h.finished[1:]
	}
}

// dropWaiting drops the leases that are withdrawn or have waited for limit, and reports whether there were any.
func (h *held) dropWaiting(limit time.Duration, now time.Time) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	before := len(h.waiting)
	h.waiting = slices.DeleteFunc(h.waiting, func(l timedLease) bool {
		return h.isWithdrawnLocked(l.lease) || now.Sub(l.since) >= limit
	})
	return len(h.waiting) < before
}

// untilDrop returns the time until a waiting lease must go back to the queue, but no more than limit.
func (h *held) untilDrop(limit time.Duration, now time.Time) time.Duration {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	switch {
	case len(h.waiting) == 0:
		return limit
	case h.isWithdrawnLocked(h.waiting[0].lease):
		return 0
	default:
		return min(limit, waitMax-now.Sub(h.waiting[0].since))
	}
}

func (h *held) count() int {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return len(h.waiting) + len(h.running)
}

func (h *held) countRunning() int {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return len(h.running)
}

func (h *held) wanted(now time.Time) int {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	for len(h.finished) > 0 && now.Sub(h.finished[0]) >= aheadWindow {
		h.finished = h.finished[1:]
	}

	allowance := len(h.finished)
	if len(h.waiting) > allowance/2 || h.pausing > 0 {
		return 0
	}
	return max(h.slots-len(h.running)+allowance-len(h.waiting), 0)
}

func (h *held) hasDone() bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return len(h.done) > 0
}

// describe lists the leases at one instant. The database would return a lease that is neither held nor done.
func (h *held) describe(checksLeases bool, now time.Time) request {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	req := request{ages: make(map[string]any, len(h.waiting)+len(h.running)), Done: slices.Clone(h.done)}
	for _, l := range h.waiting {
		req.ages[l.id] = nil
	}
	for _, id := range h.unrecorded {
		req.ages[id] = 0
	}

	for id, l := range h.running {
		req.ages[id] = max(now.Sub(l.since).Milliseconds(), 0)

		switch calledAt := l.calledAt.Load(); {
		case !checksLeases || calledAt == nil || now.Sub(*calledAt) < checkAfter:
		case l.isExternal:
			req.WithoutTransaction = append(req.WithoutTransaction, id)
		default:
			req.WithTransaction = append(req.WithTransaction, id)
		}
	}
	return req
}

// confirm forgets the completions that a call has reported, and signals the leases that it has found lost.
func (h *held) confirm(req request, lost []string) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.done = h.done[len(req.Done):]
	for _, id := range lost {
		if l, isRunning := h.running[id]; isRunning {
			signal(l.lost)
		}
	}
}
