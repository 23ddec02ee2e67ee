package postbox

// This file holds a worker's calls of the queue's routines outside a handler's transaction. Each has a deadline, and
// its connection is reused only after a success.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"postbox/internal/adapter"
)

// seizingMax is the time that end_lease may need to terminate a session that still holds the lease.
const seizingMax = 3 * time.Second

var errNoConnection = errors.New("the pool gave no connection within the statement timeout")

// queueDialect is a dialect that has a receive queue.
type queueDialect interface {
	declareConsumer(consumer, options string) adapter.Statement
	// dispatch takes the arguments of the SQL procedure.
	dispatch(ctx context.Context, conn adapter.Session, args ...any) ([]*lease, error)
	take(ctx context.Context, conn adapter.Session, consumer string, batch int) ([]*lease, error)
	beginLease(l *lease) []adapter.Statement
	finishLease(l *lease) []adapter.Statement
	endLease(l *lease, e *ending) adapter.Statement
	checkLease(l *lease) adapter.Statement
	isDrained(consumer string) adapter.Statement
	leaveQueue(consumer, worker string) adapter.Statement
}

func (r *run[Tx]) declareConsumer() error {
	options, err := r.declarationJSON(r.id)
	if err != nil {
		return err
	}

	return r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		return conn.QueryAlone(ctx, r.queue.declareConsumer(r.consumer, options), func(adapter.Row) error { return nil })
	})
}

func (r *run[Tx]) dispatch(wanted int) (leases []*lease, err error) {
	err = r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		leases, err = r.queue.dispatch(ctx, conn, r.consumer, r.id, r.name, int64(r.config.Concurrency),
			r.held.encode(time.Now()), int64(wanted), int64(r.config.Batch))
		return err
	})
	return leases, err
}

func (r *run[Tx]) take() (leases []*lease, err error) {
	err = r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		leases, err = r.queue.take(ctx, conn, r.consumer, r.config.Batch)
		return err
	})
	return leases, err
}

func (r *run[Tx]) endLease(l *lease, e *ending) error {
	timeout := max(r.statementTimeout, r.statementTimeout+seizingMax) // the sum can overflow
	return r.call(r.ctx, timeout, func(ctx context.Context, conn adapter.Session) error {
		if !l.isGuarded {
			return conn.QueryAlone(ctx, r.queue.endLease(l, e), func(adapter.Row) error { return nil })
		}

		_, err := conn.Exec(ctx, r.queue.endLease(l, e))
		return err
	})
}

func (r *run[Tx]) leave() error {
	ctx, cancel := context.WithTimeout(r.ctx, cleanupMax)
	defer cancel()

	return r.call(ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		_, err := conn.Exec(ctx, r.queue.leaveQueue(r.consumer, r.id))
		return err
	})
}

func (r *run[Tx]) ask(question adapter.Statement) (answer bool, err error) {
	err = r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		answer, err = queryValue[bool](ctx, conn, question)
		return err
	})
	return answer && err == nil, err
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
	state, _ := serverCode(err)
	return strings.HasPrefix(state, "42") ||
		hasState(err, "3F000", "PB010", "PB011", "PB012") ||
		errors.Is(err, errUndecodable)
}
