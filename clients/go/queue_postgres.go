package postbox

// The queue's statements on PostgreSQL.

import (
	"context"

	"postbox/internal/adapter"
)

// restoreRole undoes a handler's SET LOCAL ROLE, because that role may not call finish_lease.
const restoreRole = `
	SELECT set_config('role', current_setting('postbox.role'), true)
	WHERE current_setting('postbox.role', true) <> ''`

func (p *postgres) procedure(call string, args ...any) adapter.Statement {
	return statement("CALL "+p.schema+"."+call, args...)
}

func (p *postgres) declareConsumer(consumer, options string) adapter.Statement {
	return p.call("declare_consumer($1::text, $2::text)", consumer, options)
}

func (p *postgres) dispatch(ctx context.Context, conn adapter.Session, args ...any) ([]*lease, error) {
	const call = "dispatch($1::text, $2::text, $3::text, $4::integer, $5::text, $6::integer, $7::integer)"
	reader := leaseReader{isGuarded: true}
	err := conn.Query(ctx, p.procedure(call, args...), reader.readJSON)
	return reader.leases, err
}

func (p *postgres) take(ctx context.Context, conn adapter.Session, consumer string, batch int) ([]*lease, error) {
	var reader leaseReader
	err := conn.QueryAlone(ctx, statement(`
		SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
			content_type, headers::text, payload, topic, attempts, NULL AS received_at
		FROM `+p.schema+`.take($1::text, $2::integer)`, consumer, int64(batch)), reader.readRow)
	return reader.leases, err
}

func (p *postgres) beginLease(l *lease) []adapter.Statement {
	if !l.isGuarded {
		complete := p.call("complete($1::text::uuid)", l.id)
		complete.Inlined = p.call("complete('" + l.id + "'::uuid)").SQL
		return []adapter.Statement{complete}
	}

	begin := p.call("begin_lease($1::text)", l.id)
	begin.Inlined = p.call("begin_lease('" + l.id + "')").SQL
	return []adapter.Statement{begin, statement("SAVEPOINT postbox_handler")}
}

func (p *postgres) finishLease(l *lease) []adapter.Statement {
	if !l.isGuarded {
		return nil
	}
	return []adapter.Statement{statement(restoreRole), p.call("finish_lease($1::text)", l.id)}
}

func (p *postgres) endLease(l *lease, e *ending) adapter.Statement {
	switch {
	case l.isGuarded:
		const call = "end_lease($1::text, $2::text, $3::text, $4::bigint / 1e6::double precision)"
		return p.procedure(call, l.id, string(e.outcome), e.reason(), e.delay.Microseconds())
	case e.outcome == outcomeDeferred:
		const call = "defer($1::text::uuid, $2::bigint / 1e6::double precision, $3::text)"
		return p.call(call, l.id, e.delay.Microseconds(), e.reason())
	default:
		return p.call("fail($1::text::uuid, $2::text)", l.id, e.reason())
	}
}

func (p *postgres) checkLease(l *lease) adapter.Statement {
	return p.procedure("check_lease($1::text)", l.id)
}

func (p *postgres) isDrained(consumer string) adapter.Statement {
	return p.call("is_drained($1::text)", consumer)
}

func (p *postgres) leaveQueue(consumer, worker string) adapter.Statement {
	return p.procedure("leave_queue($1::text, $2::text, '{}')", consumer, worker)
}
