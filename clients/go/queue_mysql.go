package postbox

// The queue's statements on MySQL and MariaDB. Those that run for each lease have no parameter, which would cost the
// driver a further round trip.

import (
	"context"

	"postbox/internal/adapter"
)

func (m mysql) procedure(call string, args ...any) adapter.Statement {
	return statement("CALL "+m.database+"."+withText(call), args...)
}

func (m mysql) declareConsumer(consumer, options string) adapter.Statement {
	return m.procedure("declare_consumer($text, $text)", consumer, options)
}

func (m mysql) dispatch(ctx context.Context, conn adapter.Session, args ...any) ([]*lease, error) {
	reader := leaseReader{isGuarded: true}
	err := conn.Query(ctx, m.procedure("dispatch($text, ?, $text, ?, ?, ?, ?)", args...), reader.readRow)
	return reader.leases, err
}

func (m mysql) take(ctx context.Context, conn adapter.Session, consumer string, batch int) ([]*lease, error) {
	var reader leaseReader
	err := conn.Query(ctx, m.procedure("take($text, ?)", consumer, int64(batch)), reader.readRow)
	return reader.leases, err
}

func (m mysql) beginLease(l *lease) []adapter.Statement {
	if !l.isGuarded {
		return []adapter.Statement{m.call("complete('" + l.id + "')")}
	}
	return []adapter.Statement{m.procedure("begin_lease('" + l.id + "')")}
}

func (m mysql) finishLease(l *lease) []adapter.Statement {
	if !l.isGuarded {
		return nil
	}
	return []adapter.Statement{m.procedure("finish_lease('" + l.id + "')")}
}

func (m mysql) endLease(l *lease, e *ending) adapter.Statement {
	micros := e.delay.Microseconds()
	switch {
	case l.isGuarded:
		return m.procedure("end_lease(?, ?, $text, ? / 1e6)", l.id, string(e.outcome), e.reason(), micros)
	case e.outcome == outcomeDeferred:
		return m.call("defer(?, ? / 1e6, $text)", l.id, micros, e.reason())
	default:
		return m.call("fail(?, $text)", l.id, e.reason())
	}
}

func (m mysql) checkLease(l *lease) adapter.Statement { return m.procedure("check_lease(?)", l.id) }

func (m mysql) isDrained(consumer string) adapter.Statement {
	return m.procedure("is_drained($text)", consumer)
}

func (m mysql) leaveQueue(consumer, worker string) adapter.Statement {
	return m.procedure("leave_queue($text, ?, '{}')", consumer, worker)
}
