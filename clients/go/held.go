package postbox

// This file tracks the leases that a worker holds, and how many more it wants. It has no clock and no I/O.

import (
	"encoding/json"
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
)

type held struct {
	slots int

	mutex    sync.Mutex
	waiting  []waitingLease
	running  map[string]time.Time
	finished []time.Time
}

type waitingLease struct {
	*lease
	since time.Time
}

func (h *held) add(leases []*lease, now time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	for _, l := range leases {
		h.waiting = append(h.waiting, waitingLease{l, now})
	}
}

// start gives a free slot to the next lease, or returns nil. A lease from take cannot be returned to the queue, so it
// starts even while the worker is stopping.
func (h *held) start(isStopping bool, now time.Time) *lease {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	if len(h.waiting) == 0 || len(h.running) >= h.slots || isStopping && h.waiting[0].isGuarded {
		return nil
	}

	next := h.waiting[0].lease
	h.waiting = slices.Delete(h.waiting, 0, 1)
	h.running[next.id] = now
	return next
}

func (h *held) finish(l *lease, now time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	delete(h.running, l.id)
	h.finished = append(h.finished, now)
	if len(h.finished) > aheadMax {
		h.finished = h.finished[1:]
	}
}

// dropWaiting drops the leases that have waited for limit, and reports whether there were any.
func (h *held) dropWaiting(limit time.Duration, now time.Time) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	before := len(h.waiting)
	h.waiting = slices.DeleteFunc(h.waiting, func(l waitingLease) bool {
		return l.isGuarded && now.Sub(l.since) >= limit
	})
	return len(h.waiting) < before
}

// untilDrop returns the time until a lease has waited for waitMax, but no more than limit.
func (h *held) untilDrop(limit time.Duration, now time.Time) time.Duration {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	if len(h.waiting) == 0 {
		return limit
	}
	return min(limit, waitMax-now.Sub(h.waiting[0].since))
}

func (h *held) count() int {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	return len(h.waiting) + len(h.running)
}

func (h *held) wanted(now time.Time) int {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	for len(h.finished) > 0 && now.Sub(h.finished[0]) >= aheadWindow {
		h.finished = h.finished[1:]
	}

	allowance := len(h.finished)
	if len(h.waiting) > allowance/2 {
		return 0
	}
	return h.slots - len(h.running) + allowance - len(h.waiting)
}

// encode returns the argument held of dispatch.
func (h *held) encode(now time.Time) string {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	ages := make(map[string]any, len(h.waiting)+len(h.running))
	for _, l := range h.waiting {
		ages[l.id] = nil
	}
	for id, since := range h.running {
		ages[id] = max(now.Sub(since).Milliseconds(), 0)
	}

	text, _ := json.Marshal(ages) // strings and integers cannot fail
	return string(text)
}
