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

// TestRelay runs the events that a test publishes through consumers' handlers. It needs only the outbox, keeps its
// state in memory, and is not safe for concurrent use.
type TestRelay[Tx any] struct {
	client    *Client[Tx]
	tx        Tx
	hasTx     bool
	consumers []*Consumer[Tx]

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
	// isApplied says for each of the relay's consumers whether it has applied the event.
	isApplied []bool
}

// NewTestRelay returns a relay for the events that are published from now on. Their handlers run in savepoints of tx,
// which the test can roll back. If tx is nil, the relay reads committed events through the client's pool, and commits
// each handler's writes. It needs the privilege SELECT on the outbox.
func (c *Client[Tx]) NewTestRelay(ctx context.Context, tx Tx, consumers ...*Consumer[Tx]) (*TestRelay[Tx], error) {
	hasTx := !reflect.ValueOf(&tx).Elem().IsZero()
	r := &TestRelay[Tx]{client: c, tx: tx, hasTx: hasTx, consumers: consumers, seenIDs: map[string]bool{}}

	highest := statement("SELECT coalesce(max(id), 0) FROM " + c.dialect.outbox())
	if err := r.query(ctx, highest, func(row adapter.Row) error { return row.Scan(&r.startID) }); err != nil {
		return nil, err
	}
	return r, nil
}

// Drain gives each due event to each consumer that has a handler for its type, in order, until the handlers publish no
// more. It returns those events, including any without a handler. A consumer ignores such an event in production too.
// A handler that takes a list gets the due events together, up to its consumer's Batch.
//
// Drain stops at a handler's error, undoes that handler's writes, and returns the error. The next call retries. More
// than 10,000 events in one call are an error too.
func (r *TestRelay[Tx]) Drain(ctx context.Context) ([]*Message, error) {
	var drained []*Message

	for _, consumer := range r.consumers {
		if err := consumer.checkHandlers(); err != nil { // it would not start in production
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
		if slices.ContainsFunc(r.consumers, func(c *Consumer[Tx]) bool { return c.takesType(event.message.Type) }) {
			if err := r.read(ctx, r.lastID); err != nil {
				return drained, err
			}
		}
	}
}

func (c *Consumer[Tx]) takesType(eventType string) bool {
	return c.fallback.isSet() || c.handlesType(eventType)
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

	event := &pendingEvent{message: stored.message, dueAt: dueAt, order: order, isApplied: make([]bool, len(r.consumers))}
	r.pending = slices.Insert(r.pending, afterEquals, event)
}

// relay gives the first due event to each consumer that still needs it.
func (r *TestRelay[Tx]) relay(ctx context.Context, first *pendingEvent) error {
	for index, consumer := range r.consumers {
		if !r.isDueFor(index, first) {
			continue
		}

		events := []*pendingEvent{first}
		if consumer.takesLists() {
			events = r.nextList(index)
		}
		if err := r.deliver(ctx, consumer, events); err != nil {
			return err
		}

		for _, event := range events {
			event.isApplied[index] = true
		}
	}
	return nil
}

// isDueFor takes the index of a consumer.
func (r *TestRelay[Tx]) isDueFor(index int, event *pendingEvent) bool {
	return event.dueAt <= r.clock && !event.isApplied[index] && r.consumers[index].takesType(event.message.Type)
}

// nextList takes the index of a consumer whose handler takes a list.
func (r *TestRelay[Tx]) nextList(index int) (events []*pendingEvent) {
	for _, event := range r.pending {
		if r.isDueFor(index, event) {
			events = append(events, event)
		}
		if len(events) == r.consumers[index].batch() {
			break
		}
	}
	return events
}

// deliver gives the handler copies, which it may change.
func (r *TestRelay[Tx]) deliver(ctx context.Context, consumer *Consumer[Tx], events []*pendingEvent) error {
	messages := make([]*Message, len(events))
	for i, event := range events {
		message := event.message
		message.Headers = maps.Clone(message.Headers)
		message.Payload = slices.Clone(message.Payload)
		messages[i] = &message
	}

	if consumer.isExternal(messages[0]) {
		return consumer.deliverExternal(ctx, messages)
	}
	return r.transact(ctx, func(tx Tx) error { return consumer.deliverAtomically(ctx, tx, messages) })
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
