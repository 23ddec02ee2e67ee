package postbox

// This file holds the helpers for an application's tests. They need no relay, broker or queue.

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"

	"postbox/internal/adapter"
)

// Published returns the events that tx has published so far, in order. It is meant for tests, and needs PostgreSQL and
// the privilege SELECT on the outbox. Decode a payload with [PayloadOf].
func (c *Client[Tx]) Published(ctx context.Context, tx Tx) ([]*Message, error) {
	pg, err := c.onPostgres("Published")
	if err != nil {
		return nil, err
	}
	q, err := c.use(tx)
	if err != nil {
		return nil, err
	}
	// As the relay does, this sends a header that is not a string as its JSON text, and omits a null.
	read := statement(`
		SELECT event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
			(SELECT coalesce(json_object_agg(key, value), '{}')::text FROM jsonb_each_text(headers)
				WHERE value IS NOT NULL),
			coalesce(convert_to(payload::text, 'UTF8'), payload_binary)
		FROM ` + pg.schema + `.outbox WHERE txid = pg_current_xact_id() ORDER BY id`)
	var messages []*Message
	err = q.Query(ctx, read, func(row adapter.Row) error {
		var m Message
		var headers string
		var payload sql.Null[[]byte]
		err := row.Scan(&m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion,
			&m.ContentType, &headers, &payload)
		if err != nil {
			return err
		}
		m.Payload = payloadBytes(payload)
		messages = append(messages, &m)
		return json.Unmarshal([]byte(headers), &m.Headers)
	})
	if err != nil {
		return nil, c.explain(err, "outbox")
	}
	return messages, nil
}

// Deliver runs the worker's middleware and handler on the event in tx, and returns their error. It is meant for tests:
// it uses no queue, and does not deduplicate. The event is checked, encoded and decoded as if it had been published.
// As in production, it fails if the handler ends tx, or ignores an error that aborts it.
func (w *Worker[Tx]) Deliver(ctx context.Context, tx Tx, event Event) error {
	q, err := w.client.use(tx)
	if err != nil {
		return err
	}

	event.Headers = mergeHeaders(contextHeaders(ctx, w.client.config.Propagator), event.Headers)
	row, err := newRow(event, w.client.config.PayloadBytesMax)
	if err != nil {
		return err
	}
	message := &Message{
		ID:            row.ID,
		Type:          row.Type,
		AggregateType: row.AggregateType,
		AggregateID:   row.AggregateID,
		AggregateSeq:  row.AggregateSeq,
		SchemaVersion: row.SchemaVersion,
		ContentType:   row.ContentType,
		Payload:       row.payloadJSON,
	}
	if row.Binary != nil {
		message.Payload = row.Binary
	}
	if err := json.Unmarshal([]byte(row.headersJSON), &message.Headers); err != nil {
		return err
	}

	if _, err := q.Exec(ctx, statement("SAVEPOINT postbox_deliver")); err != nil {
		return err
	}
	if err := w.deliverOnHandle(ctx, tx, message); err != nil {
		return err
	}
	if _, err := q.Exec(context.WithoutCancel(ctx), statement("RELEASE SAVEPOINT postbox_deliver")); err != nil {
		return fmt.Errorf("postbox: the handler ended its transaction, or left it unusable: %w", err)
	}
	return nil
}

// deliverOnHandle calls the handler on the test's goroutine, where t.Fatal works.
func (w *Worker[Tx]) deliverOnHandle(ctx context.Context, tx Tx, message *Message) error {
	if w.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, w.timeout, timeoutError(w.timeout))
		defer cancel()
	}

	handle := adapter.Unwrapped(tx)
	if lender, ok := w.client.driver.(adapter.Lender[Tx]); ok {
		handle = lender.Lend(ctx, tx)
	}

	err := w.chain()(ctx, handle.Tx, message)
	return cmp.Or(err, handle.Revoke(false), context.Cause(ctx))
}
