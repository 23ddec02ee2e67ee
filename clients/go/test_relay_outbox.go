package postbox

// This file reads the outbox for a test relay.

import (
	"database/sql"
	"encoding/json"
	"time"

	"postbox/internal/adapter"
)

type outboxDialect interface {
	// outbox returns the table's quoted name.
	outbox() string
	// readOutbox selects the columns that scanStoredEvent reads.
	readOutbox(afterID int64) adapter.Statement
}

type storedEvent struct {
	id      int64
	message Message
	// Both times count from the Unix epoch, on the database's clock.
	availableMicros int64
	nowMicros       int64
}

func scanStoredEvent(row adapter.Row) (stored storedEvent, err error) {
	var headers string
	var payload sql.Null[[]byte]
	var createdMicros int64

	m := &stored.message
	err = row.Scan(&stored.id, &m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion,
		&m.ContentType, &headers, &payload, &createdMicros, &stored.availableMicros, &stored.nowMicros)
	if err != nil {
		return stored, err
	}

	m.Payload = payloadBytes(payload)
	m.PublishedAt = time.UnixMicro(createdMicros).UTC()
	m.Headers, err = decodeStoredHeaders(headers)
	return stored, err
}

// decodeStoredHeaders keeps a value that is not a string as its JSON text, and omits a null, as the relay does.
func decodeStoredHeaders(object string) (map[string]string, error) {
	var values map[string]json.RawMessage
	if err := json.Unmarshal([]byte(object), &values); err != nil {
		return nil, err
	}

	headers := map[string]string{}
	for name, value := range values {
		text := string(value)
		_ = json.Unmarshal(value, &text) // only a string changes text
		if !isNull(value) {
			headers[name] = text
		}
	}
	return headers, nil
}

func (p *postgres) outbox() string { return p.schema + ".outbox" }

func (p *postgres) readOutbox(afterID int64) adapter.Statement {
	return statement(`
		SELECT id, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
			content_type, headers::text, coalesce(convert_to(payload::text, 'UTF8'), payload_binary),
			(extract(epoch FROM created_at) * 1e6)::bigint,
			coalesce(extract(epoch FROM available_at) * 1e6, 0)::bigint,
			(extract(epoch FROM statement_timestamp()) * 1e6)::bigint
		FROM `+p.outbox()+`
		WHERE id > $1::bigint
		ORDER BY id`, afterID)
}

func (m mysql) outbox() string { return m.database + ".outbox" }

// readOutbox selects bytes, which the connection's character set does not change.
func (m mysql) readOutbox(afterID int64) adapter.Statement {
	return statement(`
		SELECT id, event_id, CAST(event_type AS BINARY), CAST(aggregate_type AS BINARY), CAST(aggregate_id AS BINARY),
			aggregate_seq, schema_version, CAST(content_type AS BINARY), CAST(headers AS BINARY),
			coalesce(CAST(payload AS BINARY), payload_binary),
			timestampdiff(MICROSECOND, '1970-01-01', created_at),
			coalesce(timestampdiff(MICROSECOND, '1970-01-01', available_at), 0),
			timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))
		FROM `+m.outbox()+`
		WHERE id > ?
		ORDER BY id`, afterID)
}

func (s sqlite) outbox() string { return s.table("outbox") }

func (s sqlite) readOutbox(afterID int64) adapter.Statement {
	return statement(`
		SELECT id, event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
			content_type, headers, coalesce(payload, payload_binary),
			created_at * 1000,
			coalesce(available_at, 0) * 1000,
			CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) * 1000
		FROM `+s.outbox()+`
		WHERE id > ?
		ORDER BY id`, afterID)
}
