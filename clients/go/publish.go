package postbox

import (
	"context"
	"errors"
)

// Publish writes the event in tx, and returns its id. The event is delivered if and only if tx commits. It carries the
// trace and the correlation id of ctx. While a handler repeats an event for `postbox consumers rebuild`, Publish stores
// nothing in that handler's transaction.
//
// postbox's errors are [ErrNotInTransaction], [ErrInvalidEvent], [ErrPayloadTooLarge], [ErrSequenceConflict] and
// [ErrNotInstalled].
func (c *Client[Tx]) Publish(ctx context.Context, tx Tx, event Event) (string, error) {
	ids, err := c.PublishAll(ctx, tx, []Event{event})
	if err != nil {
		return "", err
	}
	return ids[0], nil
}

// PublishAll is [Client.Publish] for several events, which keep their order. It is one statement on PostgreSQL.
func (c *Client[Tx]) PublishAll(ctx context.Context, tx Tx, events []Event) ([]string, error) {
	q, err := c.useToWrite(ctx, tx)
	if err != nil || len(events) == 0 {
		return nil, err
	}
	writer, err := c.writerFor(ctx, tx)
	if err != nil {
		return nil, err
	}

	ambient := contextHeaders(ctx, c.config.Propagator)
	rows, ids := make([]outboxRow, len(events)), make([]string, len(events))
	for i, event := range events {
		event.Headers = mergeHeaders(ambient, event.Headers)
		if rows[i], err = newRow(event, c.config.PayloadBytesMax); err != nil {
			return nil, err
		}
		ids[i] = rows[i].ID
	}

	if err := writer.publish(ctx, q, rows); err != nil {
		return nil, c.explain(err, "outbox")
	}
	return ids, nil
}

// NextSeq returns the aggregate's next sequence number, for [Event.AggregateSeq]. The numbers are 1, 2, 3, ... without
// gaps, if you publish each one. Other callers for the same aggregate wait until tx ends.
func (c *Client[Tx]) NextSeq(ctx context.Context, tx Tx, aggregateType, aggregateID string) (int64, error) {
	q, err := c.useToWrite(ctx, tx)
	if err != nil {
		return 0, err
	}
	writer, err := c.writerFor(ctx, tx)
	if err != nil {
		return 0, err
	}

	seq, err := writer.nextSeq(ctx, q, aggregate{aggregateType, aggregateID})
	return seq, c.explain(err, "outbox")
}

// Audit appends an immutable entry to the audit trail in tx. data is encoded as [Event.JSON] is, and may be nil. At the
// commit, the transaction's first entry gets the ids of all events that it has published.
//
// It needs PostgreSQL and `postbox migrate audit`.
func (c *Client[Tx]) Audit(ctx context.Context, tx Tx, entity, id, action string, data any) error {
	pg, err := c.onPostgres("the audit trail")
	if err != nil {
		return err
	}
	q, err := c.useToWrite(ctx, tx)
	if err != nil {
		return err
	}
	text, err := encodeJSON(data)
	if err != nil {
		return err
	}
	return c.explain(pg.audit(ctx, q, entity, id, action, text), "audit")
}

// explain types postbox's errors, unless a driver or a dialect has already done so.
func (c *Client[Tx]) explain(err error, part string) error {
	if err == nil || errors.As(err, new(*Error)) {
		return err
	}
	return c.dialect.explain(err, part)
}
