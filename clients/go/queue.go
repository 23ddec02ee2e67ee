package postbox

// This file holds a worker's calls of the queue's routines outside a handler's transaction. Each has a deadline, and
// its connection is reused only after a success.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

// seizingMax is the time that fail_lease may need to terminate a session that still holds the lease.
const seizingMax = 3 * time.Second

var errNoConnection = errors.New("the pool gave no connection within the statement timeout")

// queueDialect is a dialect that has a receive queue.
type queueDialect interface {
	joinQueue(consumer, options string) adapter.Statement
	// dispatchLeases takes the arguments of the SQL procedure.
	dispatchLeases(ctx context.Context, conn adapter.Session, reply *reply, args ...any) error
	beginLease(id string) []adapter.Statement
	finishLease(id string) []adapter.Statement
	// failLease takes the arguments of the SQL procedure, with the delay in microseconds.
	failLease(args ...any) adapter.Statement
	leaveQueue(consumer, worker, held string) adapter.Statement
}

// request is one call of the dispatcher. Its exported fields are the argument report of dispatch_leases.
type request struct {
	Done               []string `json:"done,omitempty"`
	WithTransaction    []string `json:"with_transaction,omitempty"`
	WithoutTransaction []string `json:"without_transaction,omitempty"`
	UntilEmpty         bool     `json:"until_empty,omitempty"`
	InlineMax          int      `json:"inline_max,omitempty"`

	// ages is the argument held.
	ages   map[string]any
	wanted int
}

// plainJSON encodes a value that consists of strings, integers and booleans, which cannot fail.
func plainJSON(value any) string {
	text, _ := json.Marshal(value)
	return string(text)
}

func (d *dispatcher[Tx]) dispatchLeases(req request) (*reply, error) {
	args := []any{
		d.consumer, d.id, d.workerName, int64(d.concurrency()), plainJSON(req.ages), int64(req.wanted),
		int64(d.batch()), plainJSON(req),
	}

	result := &reply{}
	return result, d.call(d.ctx, d.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		read := func() error { return d.queue.dispatchLeases(ctx, conn, result, args...) }

		pg, isPostgres := d.queue.(*postgres)
		if !isPostgres {
			return d.charset.readIntact(ctx, conn, read)
		}

		if err := read(); err != nil {
			return err
		}
		return pg.readPayloads(ctx, conn, d.consumer, result.largePayloads)
	})
}

// endFrozen ends the transactions of frozen workers, if that is due. On PostgreSQL, dispatch_leases does this work.
func (d *dispatcher[Tx]) endFrozen() error {
	m, isMySQL := d.queue.(mysql)
	if !isMySQL || time.Since(d.sweptAt) < frozenInterval {
		return nil
	}
	d.sweptAt = time.Now()

	return d.call(d.ctx, d.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		_, err := conn.Exec(ctx, m.endFrozen(d.consumer))
		return err
	})
}

// failLease takes the id of the event whose handler was called last, or "" if the handler takes a list.
func (r *run[Tx]) failLease(l *lease, e *ending, eventID string) (result verdict, err error) {
	var code string
	var number uint64
	if !l.isExternal {
		code, number = e.code(eventID)
	}

	timeout := max(r.statementTimeout, r.statementTimeout+seizingMax) // the sum can overflow
	err = r.call(r.ctx, timeout, func(ctx context.Context, conn adapter.Session) error {
		micros := e.delay.Microseconds()
		fail := r.queue.failLease(l.id, string(e.kind), storable(code), int64(number), e.reason(), micros)
		return conn.Query(ctx, fail, func(row adapter.Row) error {
			return row.Scan(&result.outcome, &result.note, &result.isDead)
		})
	})
	return result, err
}

// leave keeps the leases whose results are not stored, so that they expire and do not run again at once.
func (r *run[Tx]) leave() error {
	ctx, cancel := context.WithTimeout(r.ctx, cleanupMax)
	defer cancel()

	rest := r.held.describe(false, time.Now())
	for _, id := range rest.Done {
		rest.ages[id] = 0
	}

	return r.call(ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		_, err := conn.Exec(ctx, r.queue.leaveQueue(r.consumer, r.id, plainJSON(rest.ages)))
		return err
	})
}

func (r *run[Tx]) call(
	ctx context.Context, timeout time.Duration, use func(context.Context, adapter.Session) error,
) error {
	conn, err := r.borrow(ctx)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := use(ctx, conn); err != nil {
		conn.Discard()
		return err
	}

	conn.Release()
	return nil
}

func (r *run[Tx]) borrow(ctx context.Context) (adapter.Conn[Tx], error) {
	ctx, cancel := context.WithTimeout(ctx, r.statementTimeout)
	defer cancel()

	conn, err := r.pool.Acquire(ctx)
	if isServerFull(err) {
		r.adaptToServer(err)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return nil, fmt.Errorf("%w: %w", errNoConnection, err)
	}
	return conn, err
}

// isFatal reports whether an error of the queue's own statements needs an operator.
func isFatal(err error) bool {
	// MySQL reports its limits on connections and statements in class 42.
	if hasMySQLNumber(err, 1203, 1226, 1461) {
		return false
	}

	// Class 42 is a missing object or privilege, and 3F000 a missing schema.
	state, _ := inspect.ServerCode(err)
	return strings.HasPrefix(state, "42") ||
		hasState(err, "3F000", "PB010", "PB011", "PB012") ||
		isOwnerCheckDenied(err) ||
		errors.Is(err, errors.ErrUnsupported) ||
		errors.Is(err, errUndecodable)
}
