package postbox

// This file holds what a worker does on a queue that has not been migrated, and so lacks dispatch_leases.

import (
	"context"
	"fmt"
	"time"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

const (
	// migrationInterval is how often the worker looks whether the queue has been migrated.
	migrationInterval = time.Minute
	// conflictDelay is the wait after a failure that is not the event's fault.
	conflictDelay = 20 * time.Millisecond
	// delayMax is the longest delay that the queue accepts.
	delayMax = 30 * 24 * time.Hour
)

// protocol names the routine that gives a worker its leases.
type protocol int

const (
	withDispatchLeases protocol = iota
	// withDispatch is for the queue's versions 2 to 4.
	withDispatch
	// withTake is for version 1.
	withTake
)

type olderDialect interface {
	dispatch(ctx context.Context, conn adapter.Session, reply *reply, args ...any) error
	checkLease(id string) adapter.Statement
	isDrained(consumer string) adapter.Statement
	take(ctx context.Context, conn adapter.Session, reply *reply, consumer string, batch int) error
	complete(id string) adapter.Statement
	endLease(l *lease, outcome, reason string, delay time.Duration) adapter.Statement
}

func isRoutineMissing(err error) bool {
	return hasState(err, "42883") || hasMySQLNumber(err, 1305, 1370)
}

// exchange uses the newest protocol that the queue has.
func (d *dispatcher[Tx]) exchange(req request) (*reply, error) {
	if time.Since(d.missingAt) >= migrationInterval {
		d.protocol = withDispatchLeases
	}

	if d.protocol == withDispatchLeases {
		reply, err := d.dispatchLeases(req)
		switch {
		case !isRoutineMissing(err):
			return reply, err
		case d.hasExternal:
			return nil, fmt.Errorf("a handler without a transaction needs the queue's current version: %w", err)
		case d.missingAt.IsZero():
			d.warn("the queue is outdated, so it cannot guard handlers fully; hint: run `postbox migrate`")
		}

		d.protocol = withDispatch
		d.missingAt = time.Now()
	}

	if d.protocol == withDispatch {
		if reply, err := d.dispatch(req); !isRoutineMissing(err) {
			return reply, err
		}
		d.protocol = withTake
	}
	return d.take(req)
}

func (d *dispatcher[Tx]) dispatch(req request) (*reply, error) {
	return d.receive(func(ctx context.Context, conn adapter.Session, reply *reply) error {
		for _, id := range req.WithTransaction {
			isLost, err := queryValue[bool](ctx, conn, d.queue.checkLease(id))
			if err != nil {
				return err
			}
			if isLost {
				reply.Lost = append(reply.Lost, id)
			}
		}

		err := d.queue.dispatch(ctx, conn, reply, d.arguments(req)...)
		if err == nil && req.UntilEmpty && len(req.ages) == 0 && len(reply.leases) == 0 {
			reply.IsDrained, err = queryValue[bool](ctx, conn, d.queue.isDrained(d.consumer))
		}
		return err
	})
}

func (d *dispatcher[Tx]) take(req request) (*reply, error) {
	// Such a lease uses an attempt if it expires, so it must not wait for a slot or for another's connection.
	count := len(req.ages)
	size := d.pool.Size()
	if req.wanted == 0 || count >= d.config.Concurrency || size > 0 && count >= size {
		return &reply{}, nil
	}

	return d.receive(func(ctx context.Context, conn adapter.Session, reply *reply) error {
		err := d.queue.take(ctx, conn, reply, d.consumer, d.config.Batch)
		if len(reply.leases) > 0 {
			d.wake() // further slots may be free
		}

		reply.IsDrained = req.UntilEmpty && count == 0 && len(reply.leases) == 0
		return err
	})
}

func (r *run[Tx]) endOlderLease(ctx context.Context, conn adapter.Session, l *lease, e *ending) (verdict, error) {
	outcome, delay := outcomeOf(e)
	end := r.queue.endLease(l, outcome, e.reason(), delay)
	if !l.isGuarded() {
		return verdict{outcome: outcome}, conn.QueryAlone(ctx, end, func(adapter.Row) error { return nil })
	}

	_, err := conn.Exec(ctx, end)

	// A last attempt is not recognized here, because only the database knows the retry policy.
	isDead := outcome == outcomeEnded || outcome == outcomeDead && len(l.messages) == 1
	return verdict{outcome: outcome, isDead: isDead}, err
}

// outcomeOf decides as the SQL procedure fail_lease does.
func outcomeOf(e *ending) (string, time.Duration) {
	state, number := e.code()

	switch {
	case e.kind == kindEnded || state == "PB014":
		return outcomeEnded, 0
	case e.kind == kindNotBegun || isConflict(e.cause) || inspect.IsRollbackConflict(number):
		return outcomeDeferred, conflictDelay
	case e.kind == kindLater:
		return outcomeDeferred, min(max(e.delay, 0), delayMax)
	case e.kind == kindPermanent:
		return outcomeDead, 0
	case e.kind == kindUnhandled:
		return outcomeUnhandled, 0
	default:
		return outcomeFailed, 0
	}
}

func (p *postgres) dispatch(ctx context.Context, conn adapter.Session, reply *reply, args ...any) error {
	const call = "dispatch($1::text, $2::text, $3::text, $4::integer, $5::text, $6::integer, $7::integer)"
	return conn.Query(ctx, p.procedure(call, args...), reply.readJSON)
}

func (p *postgres) checkLease(id string) adapter.Statement {
	return p.procedure("check_lease($1::text)", id)
}

func (p *postgres) isDrained(consumer string) adapter.Statement {
	return p.call("is_drained($1::text)", consumer)
}

func (p *postgres) take(ctx context.Context, conn adapter.Session, reply *reply, consumer string, batch int) error {
	return conn.QueryAlone(ctx, statement(`
		SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
			content_type, headers::text, payload, topic, attempts, NULL AS received_at
		FROM `+p.schema+`.take($1::text, $2::integer)`, consumer, int64(batch)), reply.readRow)
}

func (p *postgres) complete(id string) adapter.Statement {
	complete := p.call("complete($1::text::uuid)", id)
	complete.Inlined = p.call("complete('" + id + "'::uuid)").SQL
	return complete
}

func (p *postgres) endLease(l *lease, outcome, reason string, delay time.Duration) adapter.Statement {
	switch {
	case l.isGuarded():
		const call = "end_lease($1::text, $2::text, $3::text, $4::bigint / 1e6::double precision)"
		return p.procedure(call, l.id, outcome, reason, delay.Microseconds())
	case outcome == outcomeDeferred:
		const call = "defer($1::text::uuid, $2::bigint / 1e6::double precision, $3::text)"
		return p.call(call, l.id, delay.Microseconds(), reason)
	default:
		return p.call("fail($1::text::uuid, $2::text)", l.id, reason)
	}
}

func (m mysql) dispatch(ctx context.Context, conn adapter.Session, reply *reply, args ...any) error {
	return conn.Query(ctx, m.procedure("dispatch($text, ?, $text, ?, ?, ?, ?)", args...), reply.readRow)
}

func (m mysql) checkLease(id string) adapter.Statement { return m.procedure("check_lease(?)", id) }

func (m mysql) isDrained(consumer string) adapter.Statement {
	return m.procedure("is_drained($text)", consumer)
}

func (m mysql) take(ctx context.Context, conn adapter.Session, reply *reply, consumer string, batch int) error {
	return conn.Query(ctx, m.procedure("take($text, ?)", consumer, int64(batch)), reply.readRow)
}

func (m mysql) complete(id string) adapter.Statement { return m.call("complete('" + id + "')") }

func (m mysql) endLease(l *lease, outcome, reason string, delay time.Duration) adapter.Statement {
	switch {
	case l.isGuarded():
		return m.procedure("end_lease(?, ?, $text, ? / 1e6)", l.id, outcome, reason, delay.Microseconds())
	case outcome == outcomeDeferred:
		return m.call("defer(?, ? / 1e6, $text)", l.id, delay.Microseconds(), reason)
	default:
		return m.call("fail(?, $text)", l.id, reason)
	}
}
