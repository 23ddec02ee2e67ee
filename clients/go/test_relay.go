package postbox

// This file stands in for the relay and the queue in an application's tests.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"postbox/internal/adapter"
)

// drainEventsMax ends a test whose handlers publish in a cycle.
const drainEventsMax = 10_000

// TestRelay runs the events that a test publishes through workers' handlers. It needs only the outbox, keeps its state
// in memory, and is not safe for concurrent use.
type TestRelay[Tx any] struct {
	client  *Client[Tx]
	tx      Tx
	hasTx   bool
	workers []*Worker[Tx]

	// startID is the outbox's highest id before the test, and lastID that of the last row read.
	startID int64
	lastID  int64
	// clock is the sum of all calls of Advance.
	clock   time.Duration
	seenIDs map[string]bool
	pending []*pendingEvent
}

type pendingEvent struct {
	message Message
	// dueAt is a value of the relay's clock.
	dueAt time.Duration
	// order is the database's time in microseconds at which the event would be due, if Advance had really waited.
	order int64
	// workersDone counts the workers that have applied or skipped the event.
	workersDone int
}

// NewTestRelay returns a relay for the events that are published from now on. Their handlers run in savepoints of tx,
// which the test can roll back. If tx is nil, the relay reads committed events through the client's pool, and commits
// each handler's writes. It needs the privilege SELECT on the outbox.
func (c *Client[Tx]) NewTestRelay(ctx context.Context, tx Tx, workers ...*Worker[Tx]) (*TestRelay[Tx], error) {
	hasTx := !reflect.ValueOf(&tx).Elem().IsZero()
	r := &TestRelay[Tx]{client: c, tx: tx, hasTx: hasTx, workers: workers, seenIDs: map[string]bool{}}

	highest := statement("SELECT coalesce(max(id), 0) FROM " + c.dialect.outbox())
	if err := r.query(ctx, highest, func(row adapter.Row) error { return row.Scan(&r.startID) }); err != nil {
		return nil, err
	}
	return r, nil
}

// Drain gives each due event to each worker that has a handler for its type, in order, until the handlers publish no
// more. It returns those events, including any without a handler. A [Consumer] ignores such an event in production too.
// For a worker that would fail the event there, Drain logs a warning.
//
// Drain stops at a handler's error, undoes that handler's writes, and returns the error. The next call retries. More
// than 10,000 events in one call are an error too.
func (r *TestRelay[Tx]) Drain(ctx context.Context) ([]*Message, error) {
	var drained []*Message

	for _, worker := range r.workers {
		if err := worker.checkHandlers(); err != nil && worker.isConsumer { // it would not start in production
			return nil, err
		}
	}

	// Each call starts over, because transactions need not commit in the order of their ids.
	if err := r.read(ctx, r.startID); err != nil {
		return nil, err
	}

	for {
		next := slices.IndexFunc(r.pending, func(event *pendingEvent) bool { return event.dueAt <= r.clock })
		if next < 0 {
			return drained, nil
		}

		event := r.pending[next]
		if len(drained) == drainEventsMax {
			const problem = "postbox: more than %d events are due, such as %q; hint: look for a cycle of handlers"
			return drained, fmt.Errorf(problem, drainEventsMax, event.message.Type)
		}
		if err := r.relay(ctx, event); err != nil {
			return drained, err
		}

		r.pending = slices.Delete(r.pending, next, next+1)
		drained = append(drained, &event.message)

		// Only a handler can have published more, and each read scans the outbox.
		if slices.ContainsFunc(r.workers, func(w *Worker[Tx]) bool { return w.takesType(event.message.Type) }) {
			if err := r.read(ctx, r.lastID); err != nil {
				return drained, err
			}
		}
	}
}

func (w *Worker[Tx]) takesType(eventType string) bool {
	return w.fallback.isSet() || w.handlesType(eventType)
}

// Advance moves the relay's clock, so that the next [TestRelay.Drain] also runs the events whose delay has passed. The
// delay of an event that is published afterwards counts from the new time.
func (r *TestRelay[Tx]) Advance(ctx context.Context, duration time.Duration) error {
	if duration < 0 {
		return fmt.Errorf("postbox: cannot advance by %v; hint: pass a positive duration", duration)
	}
	if err := r.read(ctx, r.startID); err != nil {
		return err
	}

	r.clock += duration
	return nil
}

func (r *TestRelay[Tx]) read(ctx context.Context, afterID int64) error {
	r.lastID = afterID

	return r.query(ctx, r.client.dialect.readOutbox(afterID), func(row adapter.Row) error {
		stored, err := scanStoredEvent(row)
		if err != nil {
			return err
		}

		r.lastID = stored.id
		if !r.seenIDs[stored.message.ID] {
			r.seenIDs[stored.message.ID] = true
			r.enqueue(stored)
		}
		return nil
	})
}

func (r *TestRelay[Tx]) enqueue(stored storedEvent) {
	order := max(stored.availableMicros, stored.nowMicros) + r.clock.Microseconds()
	dueAt := time.UnixMicro(order).Sub(time.UnixMicro(stored.nowMicros)) // cannot overflow

	afterEquals, _ := slices.BinarySearchFunc(r.pending, order+1, func(event *pendingEvent, order int64) int {
		return cmp.Compare(event.order, order)
	})
	r.pending = slices.Insert(r.pending, afterEquals, &pendingEvent{message: stored.message, dueAt: dueAt, order: order})
}

func (r *TestRelay[Tx]) relay(ctx context.Context, event *pendingEvent) error {
	for _, worker := range r.workers[event.workersDone:] {
		message := event.message
		message.Headers = maps.Clone(message.Headers)
		message.Payload = slices.Clone(message.Payload)

		var err error
		switch {
		case worker.isExternal(&message):
			err = worker.deliverExternal(ctx, &message)
		case worker.takesType(message.Type):
			err = r.transact(ctx, func(tx Tx) error { return worker.deliverAtomically(ctx, tx, &message) })
		case !worker.declares:
			worker.warnOfUnhandled(ctx, message.Type)
		}
		if err != nil {
			return err
		}

		event.workersDone++
	}
	return nil
}

func (w *Worker[Tx]) warnOfUnhandled(ctx context.Context, eventType string) {
	if _, hasWarned := w.skippedTypes.LoadOrStore(eventType, true); hasWarned {
		return
	}

	const problem = "postbox: the test relay skips an event type that the worker has no handler for. In production, the " +
		"event fails and blocks its aggregate, unless the consumer's types are declared elsewhere; " +
		"hint: use NewConsumer instead of NewWorker, because a Consumer ignores other types"
	w.logger().WarnContext(ctx, problem, "type", eventType)
}

func (r *TestRelay[Tx]) query(ctx context.Context, s adapter.Statement, each func(adapter.Row) error) error {
	return r.transact(ctx, func(tx Tx) error {
		q, err := r.client.use(tx)
		if err != nil {
			return err
		}
		return r.client.explain(q.Query(ctx, s, each), "outbox")
	})
}

// transact runs body in the test's transaction, or else in a new one.
func (r *TestRelay[Tx]) transact(ctx context.Context, body func(Tx) error) error {
	if r.hasTx {
		return body(r.tx)
	}

	pool := r.client.driver.Pool()
	if pool == nil {
		return errors.New("postbox: a test relay needs a transaction or a pool; hint: pass a pool to the driver")
	}
	conn, err := pool.Acquire(ctx)
	if err != nil {
		return err
	}

	release := func() { abandonTransaction(ctx, conn, nil) }
	defer func() { release() }()
	if err := conn.Begin(ctx); err != nil {
		return err
	}

	handle := conn.Lend(ctx)
	if err := cmp.Or(body(handle.Tx), handle.Revoke(false)); err != nil {
		return err
	}
	if _, err := conn.Commit(ctx); err != nil {
		return err
	}

	release = conn.Release
	return nil
}
