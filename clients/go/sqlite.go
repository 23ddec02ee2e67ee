package postbox

// SQLite has no stored functions, so this file repeats the statements of the Rust crate.

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"postbox/internal/adapter"
)

// The times that the outbox accepts, in milliseconds since the Unix epoch: the years 2001 to 5138.
const (
	sqliteMillisMin int64 = 1_000_000_000_000
	sqliteMillisMax int64 = 99_999_999_999_999
)

type sqlite struct{ prefix string }

func (s sqlite) table(name string) string { return quote(`"`, s.prefix+"_"+name) }

// publish ignores Ordered, because SQLite has one writer at a time.
func (s sqlite) publish(ctx context.Context, q adapter.Querier, rows []outboxRow) error {
	insert := `INSERT INTO ` + s.table("outbox") + ` (
			event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, payload_binary,
			content_type, headers, destination, available_at
		) VALUES (
			?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?,
			? + CASE WHEN ? THEN CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) ELSE 0 END
		)`
	for i := range rows {
		row := &rows[i]
		text, binary := row.payloadArgs()
		millis, isRelative := availableMillis(row)
		_, err := q.Exec(ctx, statement(insert,
			row.ID, row.AggregateType, row.AggregateID, row.seqArg(), row.Type, int64(row.SchemaVersion), text, binary,
			row.ContentType, row.headersJSON, row.destinationArg(), millis, isRelative))
		if err != nil {
			return err
		}
	}
	return nil
}

// availableMillis rounds up, so that an event is never early.
func availableMillis(row *outboxRow) (any, bool) {
	available, isRelative := row.available()
	micros, isSet := available.(int64)
	millis := (micros + 999) / 1000
	if !isSet || !isRelative && millis < sqliteMillisMin {
		return nil, false
	}
	return min(millis, sqliteMillisMax), isRelative
}

func (s sqlite) nextSeq(ctx context.Context, q adapter.Querier, of aggregate) (int64, error) {
	return queryValue[int64](ctx, q, statement(`
		INSERT INTO `+s.table("sequence")+` (aggregate_type, aggregate_id, drawn) VALUES (?, ?, 1)
		ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1 RETURNING drawn`, of.typ, of.id))
}

func (s sqlite) accept(ctx context.Context, q adapter.Querier, consumer, eventID string) (bool, error) {
	changed, err := q.Exec(ctx, statement(`
		INSERT INTO `+s.table("inbox")+` (consumer, event_id) VALUES (?, ?) ON CONFLICT DO NOTHING`, consumer, eventID))
	return changed == 1, err
}

func (s sqlite) acceptInOrder(ctx context.Context, q adapter.Querier, at position, eventID string) (string, error) {
	var last int64
	var lastID sql.NullString
	read := statement(`
		SELECT seq, event_id FROM `+s.table("inbox_position")+`
		WHERE (consumer, aggregate_type, aggregate_id) = (?, ?, ?)`, at.consumer, at.typ, at.id)
	if err := q.Query(ctx, read, func(row adapter.Row) error { return row.Scan(&last, &lastID) }); err != nil {
		return "", err
	}
	switch {
	case last == at.seq && lastID.Valid && !strings.EqualFold(lastID.String, eventID):
		const problem = "postbox: %s/%s has two events with the number %d: %s and %s; hint: fix the producer"
		return "", fmt.Errorf(problem, at.typ, at.id, at.seq, lastID.String, eventID)
	case last >= at.seq:
		return string(Duplicate), nil
	case max(last, 0) < at.seq-1:
		return string(Gap), nil
	}
	write := "INSERT OR REPLACE INTO " + s.table("inbox_position") + " VALUES (?, ?, ?, ?, ?)"
	_, err := q.Exec(ctx, statement(write, at.consumer, at.typ, at.id, at.seq, eventID))
	return string(Apply), err
}

func (s sqlite) acceptNewer(ctx context.Context, q adapter.Querier, at position) (bool, error) {
	changed, err := q.Exec(ctx, statement(`
		INSERT INTO `+s.table("inbox_position")+` AS p VALUES (?, ?, ?, ?, NULL)
		ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL WHERE p.seq < excluded.seq`,
		at.consumer, at.typ, at.id, at.seq))
	return changed == 1, err
}

// explain has to read the message, because SQLite has no codes for these errors. The second text belongs to a released
// migration, which never changes.
func (sqlite) explain(err error, part string) error {
	switch text := err.Error(); {
	case strings.Contains(text, "no such table"):
		return notInstalled(err, "", part)
	case strings.Contains(text, "the aggregate has had an event with this aggregate_seq"):
		return &Error{Kind: ErrSequenceConflict, Hint: sequenceHint, Err: err}
	default:
		return err
	}
}
