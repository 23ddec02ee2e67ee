package postbox

// PostgreSQL's statements. Every parameter has a cast, so that no driver or protocol mode has to guess its type or an
// overload. JSON is passed as text or bytes, which keeps it byte for byte.

import (
	"context"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

type postgres struct {
	schema     string // quoted
	publishOne string
	publishAll string
}

func newPostgres(schema string) *postgres {
	schema = quote(`"`, schema)
	return &postgres{
		schema: schema,
		publishOne: `SELECT ` + schema + `.publish(
			$1::text, $2::text, $3::text, $4::text::json, $5::bytea, $6::text::jsonb, $7::text::uuid, $8::bigint,
			$9::integer, $10::text, $11::text,
			CASE WHEN $13::boolean THEN clock_timestamp() ELSE timestamptz 'epoch' END
				+ $12::bigint * interval '1 microsecond',
			$14::boolean)`,
		// batchArgs describes the parameters. PostgreSQL calls a volatile function in the select list after it has
		// sorted the rows.
		publishAll: `SELECT ` + schema + `.publish(
			e->>0, e->>1, e->>2,
			convert_from(substr($2::bytea, (e->3->>0)::integer, (e->3->>1)::integer), 'UTF8')::json,
			substr($2::bytea, (e->4->>0)::integer, (e->4->>1)::integer),
			(e->>5)::jsonb, (e->>6)::uuid, (e->>7)::bigint, (e->>8)::integer, e->>9, e->>10,
			CASE WHEN (e->>12)::boolean THEN clock_timestamp() ELSE timestamptz 'epoch' END
				+ (e->>11)::bigint * interval '1 microsecond',
			(e->>13)::boolean)
			FROM (
				SELECT value::jsonb AS e, ordinality FROM json_array_elements($1::text::json) WITH ORDINALITY OFFSET 0
			) AS events
			ORDER BY ordinality`,
	}
}

// call selects the result of one of postbox's functions.
func (p *postgres) call(function string, args ...any) adapter.Statement {
	return statement("SELECT "+p.schema+"."+function, args...)
}

func (p *postgres) publish(ctx context.Context, q adapter.Querier, rows []outboxRow) error {
	var s adapter.Statement
	if len(rows) == 1 {
		text, binary := rows[0].payloadArgs()
		s = statement(p.publishOne, publishArgs(&rows[0], text, binary)...)
	} else {
		s = statement(p.publishAll, batchArgs(rows)...)
	}

	_, err := q.Exec(ctx, s)
	// The outbox has no unique key that an event can violate, so only the check of aggregate_seq raises this code.
	if state, _ := inspect.ServerCode(err); state == "23505" {
		return &Error{Kind: ErrSequenceConflict, SQLState: state, Hint: sequenceHint, Err: err}
	}
	return err
}

// batchArgs returns a JSON array with the arguments of publishOne for each event, and the bytes of all payloads. In the
// array, a payload is its position and length in those bytes, so that it is neither escaped nor parsed as part of the array.
func batchArgs(rows []outboxRow) []any {
	size := 0
	for i := range rows {
		size += len(rows[i].payloadJSON) + len(rows[i].Binary)
	}
	payloads := make([]byte, 0, size) // nil would be NULL, and would turn an empty payload into a tombstone

	locate := func(payload []byte) any {
		if payload == nil {
			return nil
		}

		position := len(payloads) + 1
		payloads = append(payloads, payload...)
		return []int{position, len(payload)}
	}

	events := make([][]any, len(rows))
	for i := range rows {
		row := &rows[i]
		events[i] = publishArgs(row, locate(row.payloadJSON), locate(row.Binary))
	}
	return []any{plainJSON(events), payloads}
}

func publishArgs(row *outboxRow, text, binary any) []any {
	micros, isRelative := row.available()
	return []any{
		row.AggregateType, row.AggregateID, row.Type, text, binary, row.headersJSON, row.ID, row.seqArg(),
		int64(row.SchemaVersion), row.ContentType, row.destinationArg(), micros, isRelative, row.Ordered,
	}
}

func (p *postgres) nextSeq(ctx context.Context, q adapter.Querier, of aggregate) (int64, error) {
	return queryValue[int64](ctx, q, p.call("next_seq($1::text, $2::text)", of.typ, of.id))
}

func (p *postgres) storeSchedule(ctx context.Context, q adapter.Querier, s Schedule, payload string) error {
	const function = "store_schedule($1::text, $2::text, $3::text, $4::text::json, $5::text)"
	_, err := q.Exec(ctx, p.call(function, s.Name, s.Cron, s.EventType, payload, s.Zone))
	return explainSchedule(err)
}

func (p *postgres) removeSchedule(ctx context.Context, q adapter.Querier, name string) error {
	_, err := q.Exec(ctx, p.call("remove_schedule($1::text)", name))
	return err
}

func (p *postgres) audit(ctx context.Context, q adapter.Querier, entity, id, action string, data []byte) error {
	var text any
	if data != nil {
		text = string(data)
	}
	_, err := q.Exec(ctx, p.call("audit($1::text, $2::text, $3::text, $4::text::json)", entity, id, action, text))
	return err
}

func (p *postgres) accept(ctx context.Context, q adapter.Querier, consumer, eventID string) (bool, error) {
	return queryValue[bool](ctx, q, p.call("accept($1::text, $2::text::uuid)", consumer, eventID))
}

func (p *postgres) acceptInOrder(ctx context.Context, q adapter.Querier, at position, eventID string) (string, error) {
	const function = "accept_in_order($1::text, $2::text, $3::text, $4::bigint, $5::text::uuid)"
	return queryValue[string](ctx, q, p.call(function, at.consumer, at.typ, at.id, at.seq, eventID))
}

func (p *postgres) acceptNewer(ctx context.Context, q adapter.Querier, at position) (bool, error) {
	const function = "accept_newer($1::text, $2::text, $3::text, $4::bigint)"
	return queryValue[bool](ctx, q, p.call(function, at.consumer, at.typ, at.id, at.seq))
}

func (p *postgres) explain(err error, part string) error {
	switch state, _ := inspect.ServerCode(err); state {
	case "3F000", "42P01", "42883": // no such schema, table or function
		return notInstalled(err, state, part)
	default:
		return explainCode(err, state)
	}
}
