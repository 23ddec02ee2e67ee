package postbox

// This file holds the helpers for an application's tests. They need no relay, broker or queue.

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"postbox/internal/adapter"
)

// checkConstraints is SET CONSTRAINTS ALL IMMEDIATE without the triggers of commit order. Those take locks, and would
// run again for every event that the test has published so far.
const checkConstraints = `
	DO $postbox$
	DECLARE
	  names text;
	BEGIN
	  SELECT string_agg(DISTINCT format('%s.%I', connamespace::regnamespace, conname), ', ') INTO names
	  FROM pg_catalog.pg_constraint
	  WHERE condeferrable
	    AND conname <> 'commit_order'
	    AND has_schema_privilege(connamespace, 'USAGE')
	    AND NOT pg_is_other_temp_schema(connamespace);

	  IF names IS NOT NULL THEN
	    EXECUTE format('SET CONSTRAINTS %s IMMEDIATE', names);
	  END IF;
	END $postbox$`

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
			coalesce(convert_to(payload::text, 'UTF8'), payload_binary),
			(extract(epoch FROM created_at) * 1e6)::bigint
		FROM ` + pg.schema + `.outbox WHERE txid = pg_current_xact_id() ORDER BY id`)
	var messages []*Message
	err = q.Query(ctx, read, func(row adapter.Row) error {
		var m Message
		var headers string
		var payload sql.Null[[]byte]
		var createdMicros int64
		err := row.Scan(&m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion,
			&m.ContentType, &headers, &payload, &createdMicros)
		if err != nil {
			return err
		}
		m.Payload = payloadBytes(payload)
		m.PublishedAt = time.UnixMicro(createdMicros).UTC()
		messages = append(messages, &m)
		return json.Unmarshal([]byte(headers), &m.Headers)
	})
	if err != nil {
		return nil, c.explain(err, "outbox")
	}
	return messages, nil
}

// Deliver runs the consumer's middleware and handler on the event in tx, and returns their error. It is meant for
// tests: it uses no queue, and does not deduplicate. The event is checked, encoded and decoded as if it had been
// published. A handler that takes a list gets a list of one.
//
// tx may be a mock, and is unused by a handler without a transaction. Deliver fails if the handler ends a real
// transaction, or ignores an error that aborts it. As in production, the consumer ignores an event type that it has no
// handler for.
func (c *Consumer[Tx]) Deliver(ctx context.Context, tx Tx, event Event) error {
	event.Headers = mergeHeaders(contextHeaders(ctx, c.client.config.Propagator), event.Headers)
	row, err := newRow(event, c.client.config.PayloadBytesMax)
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
		PublishedAt:   time.Now().UTC(),
	}
	if row.Binary != nil {
		message.Payload = row.Binary
	}
	if err := json.Unmarshal([]byte(row.headersJSON), &message.Headers); err != nil {
		return err
	}

	if !c.takesType(message.Type) {
		return nil
	}

	messages := []*Message{message}
	if c.isExternal(message) {
		return c.deliverExternal(ctx, messages)
	}
	if _, err := c.client.use(tx); err != nil {
		return err
	}
	if c.client.driver.TxID(tx) == nil {
		return c.deliverOnHandle(ctx, tx, messages)
	}

	// A mock of database/sql shows itself only by refusing a statement.
	if err := c.savepoint(ctx, tx, ""); isFromServer(err) || errors.Is(err, sql.ErrTxDone) {
		return err
	} else if err != nil {
		return c.deliverOnHandle(ctx, tx, messages)
	}
	return c.deliverInSavepoint(ctx, tx, messages)
}

// deliverAtomically undoes the writes of a handler that fails or panics.
func (c *Consumer[Tx]) deliverAtomically(ctx context.Context, tx Tx, messages []*Message) error {
	if err := c.savepoint(ctx, tx, ""); err != nil {
		return err
	}

	hasSucceeded := false
	defer func() {
		if !hasSucceeded && c.savepoint(ctx, tx, "ROLLBACK TO ") == nil {
			_ = c.savepoint(ctx, tx, "RELEASE ") // the handler's error matters more
		}
	}()

	err := c.deliverInSavepoint(ctx, tx, messages)
	hasSucceeded = err == nil
	return err
}

func (c *Consumer[Tx]) deliverInSavepoint(ctx context.Context, tx Tx, messages []*Message) error {
	if err := c.deliverOnHandle(ctx, tx, messages); err != nil {
		return err
	}

	if c.client.driver.Database() == adapter.Postgres {
		if err := c.checkDeferred(ctx, tx); err != nil {
			return err
		}
	}

	if err := c.savepoint(ctx, tx, "RELEASE "); err != nil {
		return fmt.Errorf("postbox: the handler ended its transaction, or left it unusable: %w", err)
	}
	return nil
}

// checkDeferred fails if a deferred constraint would fail the commit, which a test's transaction never reaches.
func (c *Consumer[Tx]) checkDeferred(ctx context.Context, tx Tx) error {
	// The rollback defers the constraints again.
	steps := []string{"SAVEPOINT postbox_constraints", checkConstraints, "ROLLBACK TO SAVEPOINT postbox_constraints"}

	for _, text := range steps {
		if err := c.send(ctx, tx, text); err != nil {
			return fmt.Errorf("postbox: the handler ended its transaction, or left it unable to commit: %w", err)
		}
	}
	return nil
}

// savepoint makes the helpers' savepoint, or applies a verb to it.
func (c *Consumer[Tx]) savepoint(ctx context.Context, tx Tx, verb string) error {
	return c.send(ctx, tx, verb+"SAVEPOINT postbox_deliver")
}

func (c *Consumer[Tx]) send(ctx context.Context, tx Tx, text string) error {
	ctx = context.WithoutCancel(ctx)
	q, err := c.client.use(tx)
	if err != nil {
		return err
	}

	if inner, ok := c.client.driver.TxID(tx).(*sql.Tx); ok { // an ORM may prepare it, which MySQL refuses
		_, err = inner.ExecContext(ctx, text)
	} else {
		_, err = q.Exec(ctx, statement(text))
	}
	return err
}

// deliverOnHandle calls the handler on the test's goroutine, where t.Fatal works.
func (c *Consumer[Tx]) deliverOnHandle(ctx context.Context, tx Tx, messages []*Message) error {
	return c.withTimeout(ctx, func(ctx context.Context) error {
		ctx, handle, scope := c.lendInScope(ctx, messages[0].ID, func(ctx context.Context) adapter.Handle[Tx] {
			if lender, ok := c.client.driver.(adapter.Lender[Tx]); ok {
				return lender.Lend(ctx, tx)
			}
			return adapter.Unwrapped(tx)
		})

		err := c.callOnce(ctx, handle.Tx, messages)
		misuse := handle.Revoke(false)
		return cmp.Or(scope.Close(), err, misuse)
	})
}

// callOnce gets one message, unless the handler takes a list.
func (c *Consumer[Tx]) callOnce(ctx context.Context, tx Tx, messages []*Message) error {
	if !c.takesLists() {
		return c.chain()(ctx, tx, messages[0])
	}

	list, err := c.decodeList(messages)
	if err != nil {
		return err
	}
	return c.callList(ctx, tx, list)
}

func (c *Consumer[Tx]) deliverExternal(ctx context.Context, messages []*Message) error {
	return c.withTimeout(ctx, func(ctx context.Context) error { return c.externalChain()(ctx, messages) })
}

func (c *Consumer[Tx]) withTimeout(ctx context.Context, call func(context.Context) error) error {
	if c.timeout == 0 {
		return call(ctx)
	}

	ctx, cancel := context.WithTimeoutCause(ctx, c.timeout, timeoutError(c.timeout))
	defer cancel()
	return cmp.Or(call(ctx), context.Cause(ctx))
}
