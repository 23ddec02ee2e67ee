package postbox

// This file is one turn of a worker: take a lease, apply its events, and record a failure.

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"postbox/internal/adapter"
)

const (
	// conflictDelay is the wait after a failure that is not the event's fault.
	conflictDelay = 20 * time.Millisecond
	// delayMax is the longest delay that the queue accepts.
	delayMax = 30 * 24 * time.Hour
	// statementTimeout ends take, fail and defer on a connection that has died silently. Handlers have no timeout.
	statementTimeout = 30 * time.Second
)

type rowFunc = func(adapter.Row) error

// idleConn is a connection outside a transaction.
type idleConn interface {
	adapter.Querier
	QueryAlone(ctx context.Context, statement adapter.Statement, each rowFunc) error
}

// queue is a dialect that has a receive queue.
type queue interface {
	take(ctx context.Context, conn idleConn, consumer string, batch int, each rowFunc) error
	complete(lease string) adapter.Statement
	fail(lease, reason string) adapter.Statement
	postpone(lease string, delay time.Duration, reason string) adapter.Statement
}

type lease struct {
	id       string
	messages []*Message
}

// add reads a row of take.
func (l *lease) add(row adapter.Row) error {
	var m Message
	var headers string
	var payload sql.Null[[]byte]
	var receivedAt any
	err := row.Scan(&l.id, &m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion,
		&m.ContentType, &headers, &payload, &m.Topic, &m.Attempts, &receivedAt)
	if err != nil {
		return err
	}
	m.Payload = payloadBytes(payload)
	l.messages = append(l.messages, &m)
	return json.Unmarshal([]byte(headers), &m.Headers)
}

// payloadBytes keeps an empty payload apart from a tombstone, which not every driver does.
func payloadBytes(column sql.Null[[]byte]) []byte {
	if column.Valid && column.V == nil {
		return []byte{}
	}
	return column.V
}

// taker is a running worker.
type taker[Tx any] struct {
	*Worker[Tx]
	queue queue
	pool  adapter.Pool[Tx]
}

// turn reports whether the queue had events. Its error is the database's, and never a handler's.
func (t taker[Tx]) turn(ctx context.Context) (bool, error) {
	// One connection serves the whole turn. A lease that waited for another could expire, which uses an attempt.
	conn, err := t.pool.Acquire(ctx)
	if err != nil {
		return false, err
	}
	ctx = context.WithoutCancel(ctx) // for the same reason, stopping does not abandon a lease
	found, unrecorded, err := t.turnOn(ctx, conn)
	if unrecorded != nil {
		// The connection is probably broken. If another fails too, the lease expires.
		if retryErr := t.recordAgain(ctx, *unrecorded); retryErr != nil && !isPermanent(err) {
			err = retryErr
		}
	}
	return found, err
}

// turnOn releases conn. It returns the statement that ends the lease, if that could not run.
func (t taker[Tx]) turnOn(ctx context.Context, conn adapter.Conn[Tx]) (bool, *adapter.Statement, error) {
	defer conn.Release()
	takeCtx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	var l lease
	if err := t.queue.take(takeCtx, conn, t.consumer, t.config.Batch, l.add); err != nil || len(l.messages) == 0 {
		return false, nil, err
	}
	hasStarted, failure := t.apply(ctx, conn, l)
	if failure == nil {
		return true, nil, nil
	}
	var err error
	if !hasStarted {
		// A conflict or an expired lease (PB009) is no outage, so the worker goes on at once.
		if state, _ := serverCode(failure); state != "PB009" && !isConflict(failure) {
			err = failure
		}
		failure = Later(conflictDelay, failure)
	}
	if ending := t.ending(ctx, l, failure); record(ctx, conn, ending) != nil {
		return true, &ending, err
	}
	return true, nil, err
}

// apply also reports whether a handler has started.
func (t taker[Tx]) apply(ctx context.Context, conn adapter.Conn[Tx], l lease) (bool, error) {
	tx, err := conn.Begin(ctx)
	if err != nil {
		return false, err
	}
	defer tx.Rollback()
	// This comes first, so that the lease cannot expire while the handlers run.
	if _, err := tx.Exec(ctx, t.queue.complete(l.id)); err != nil {
		return false, err
	}
	for _, message := range l.messages {
		if err := t.dispatchSafely(ctx, tx.Tx, message); err != nil {
			return true, err
		}
	}
	return true, tx.Commit()
}

// ending returns the statement that ends a lease after its rollback.
func (t taker[Tx]) ending(ctx context.Context, l lease, failure error) adapter.Statement {
	// The database would refuse other text, and the reason would be lost. Sprint survives a nil pointer in an error.
	reason := strings.ReplaceAll(strings.ToValidUTF8(fmt.Sprintf("%.4000v", failure), "\uFFFD"), "\x00", `\0`)
	var later *LaterError
	switch {
	case errors.As(failure, &later) && later != nil:
		return t.queue.postpone(l.id, min(max(later.Delay, 0), delayMax), reason)
	case isConflict(failure):
		return t.queue.postpone(l.id, conflictDelay, reason)
	default:
		t.warn(ctx, "the handler failed", "first", l.messages[0].ID, "events", len(l.messages), "error", reason)
		return t.queue.fail(l.id, reason)
	}
}

func record(ctx context.Context, conn idleConn, ending adapter.Statement) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	return conn.QueryAlone(ctx, ending, func(adapter.Row) error { return nil })
}

func (t taker[Tx]) recordAgain(ctx context.Context, ending adapter.Statement) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	conn, err := t.pool.Acquire(ctx)
	if err != nil {
		return err
	}
	defer conn.Release()
	return record(ctx, conn, ending)
}
