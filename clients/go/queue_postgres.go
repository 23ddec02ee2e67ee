package postbox

// The queue's statements on PostgreSQL.

import (
	"context"
	"fmt"

	"postbox/internal/adapter"
)

// inlineBytesMax is the size of the largest payload in the reply of dispatch_leases. A payload is hexadecimal text there,
// so a larger one costs more than the further statement that reads it as a row.
const inlineBytesMax = 4096

// restoreRole undoes a handler's SET ROLE. That role may be unable to call finish_lease, and must not stay.
const restoreRole = `
	SELECT set_config('role', current_setting('postbox.role'), false)
	WHERE current_setting('postbox.role', true) NOT IN ('', current_setting('role'))`

func (p *postgres) procedure(call string, args ...any) adapter.Statement {
	return statement("CALL "+p.schema+"."+call, args...)
}

func (p *postgres) joinQueue(consumer, options string) adapter.Statement {
	return p.call("join_queue($1::text, $2::text)", consumer, options)
}

func (p *postgres) dispatchLeases(ctx context.Context, conn adapter.Session, reply *reply, args ...any) error {
	const parameters = "$1::text, $2::text, $3::text, $4::integer, $5::text, $6::integer, $7::integer, $8::text"
	return conn.Query(ctx, p.procedure("dispatch_leases("+parameters+")", args...), reply.readJSON)
}

// readPayloads gives each message its payload, or fails. A handler would take a missing payload for a tombstone.
func (p *postgres) readPayloads(ctx context.Context, conn adapter.Session, consumer string, large []largePayload) error {
	if len(large) == 0 {
		return nil
	}

	keys := make([]string, len(large))
	for i := range large {
		keys[i] = large[i].key
	}
	read := statement("SELECT payload FROM "+p.schema+".read_payloads($1::text, $2::text)", consumer, plainJSON(keys))

	var payloads [][]byte
	err := conn.Query(ctx, read, func(row adapter.Row) error {
		var payload []byte
		err := row.Scan(&payload)
		if payload != nil {
			payloads = append(payloads, payload)
		}
		return err
	})
	if err != nil {
		return err
	}
	if len(payloads) != len(keys) {
		return fmt.Errorf("%w: it has %d payloads for %d keys", errUndecodable, len(payloads), len(keys))
	}

	for i, payload := range payloads {
		large[i].message.Payload = payload
	}
	return nil
}

func (p *postgres) beginLease(id string) []adapter.Statement {
	begin := p.call("begin_lease($1::text)", id)
	begin.Inlined = p.call("begin_lease('" + id + "')").SQL
	return []adapter.Statement{begin, statement("SAVEPOINT postbox_handler")}
}

func (p *postgres) finishLease(id string) []adapter.Statement {
	return []adapter.Statement{statement(restoreRole), p.call("finish_lease($1::text)", id)}
}

func (p *postgres) failLease(args ...any) adapter.Statement {
	const call = "fail_lease($1::text, $2::text, $3::text, $4::integer, $5::text, $6::bigint / 1e6::double precision)"
	return p.procedure(call, args...)
}

func (p *postgres) leaveQueue(consumer, worker, held string) adapter.Statement {
	return p.procedure("leave_queue($1::text, $2::text, $3::text)", consumer, worker, held)
}
