package postbox

// The statements for MySQL and MariaDB. The procedure publish takes only four of an event's fields, so this file repeats
// the statements of the Rust crate. Writers in all languages then take the same locks.

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"unicode/utf8"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

const (
	// mysqlCharsMax is the limit of the outbox's text columns.
	mysqlCharsMax = 1000
	// mysqlText is a parameter that is read as UTF-8, whatever the connection's character set is.
	mysqlText = "CONVERT(CAST(? AS BINARY) USING utf8mb4)"
	// mysqlKey computes outbox_sequence.aggregate_key from the result of sequenceKey.
	mysqlKey = "unhex(sha2(CAST(? AS BINARY), 256))"
)

const ownerCheckHint = "run postbox setup and GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, " +
	"or run postbox repair if its definer was dropped, " +
	`or set the schema to "postbox" to skip this check`

type mysql struct {
	database string // quoted
	// isSchemaSet says that the application has named the database, and so shares it on purpose.
	isSchemaSet    bool
	isOwnerChecked *atomic.Bool
}

func newMySQL(database string, isSchemaSet bool) mysql {
	return mysql{database: quote("`", database), isSchemaSet: isSchemaSet, isOwnerChecked: &atomic.Bool{}}
}

// withText spells out each $text, which stands for a text parameter.
func withText(text string) string { return strings.ReplaceAll(text, "$text", mysqlText) }

// call selects the result of one of postbox's functions.
func (m mysql) call(function string, args ...any) adapter.Statement {
	return statement("SELECT "+m.database+"."+withText(function), args...)
}

func sequenceKey(of aggregate) string { return of.typ + "\x00" + of.id }

func checkTextLengths(rows []outboxRow) error {
	for i := range rows {
		for _, field := range rows[i].texts() {
			if chars := utf8.RuneCountInString(field.value); chars > mysqlCharsMax {
				const problem = "%s has %d characters, over the limit of %d"
				return newError(ErrInvalidEvent, "shorten it", problem, field.name, chars, mysqlCharsMax)
			}
		}
	}
	return nil
}

func (m mysql) publish(ctx context.Context, q adapter.Querier, rows []outboxRow) error {
	if err := checkTextLengths(rows); err != nil {
		return err
	}
	if err := m.checkOwnerOnce(ctx, q); err != nil {
		return err
	}
	if err := m.lockAggregates(ctx, q, rows); err != nil {
		return err
	}

	for i := range rows {
		if err := m.useSeq(ctx, q, &rows[i]); err != nil {
			return err
		}
		if _, err := q.Exec(ctx, m.insert(&rows[i])); err != nil {
			return err
		}
	}
	return nil
}

// checkOwnerOnce fails if the default outbox belongs to another database than the connection's, or if the server refuses
// to check that.
func (m mysql) checkOwnerOnce(ctx context.Context, q adapter.Querier) error {
	if m.isSchemaSet || m.isOwnerChecked.Load() {
		return nil
	}

	_, err := q.Exec(ctx, m.procedure("check_owner(database(), NULL)"))
	if err != nil && !isOwnerCheckMissing(err) {
		return explainOwnerCheck(err)
	}

	m.isOwnerChecked.Store(true)
	return nil
}

// isOwnerCheckMissing reports whether the outbox is older than check_owner, or does not exist. Nothing then has an owner.
func isOwnerCheckMissing(err error) bool { return hasMySQLNumber(err, 1305) }

// explainOwnerCheck adds a hint if the user may not call check_owner, or if the procedure's definer was dropped.
func explainOwnerCheck(err error) error {
	if !hasMySQLNumber(err, 1370, 1449, 1045) {
		return err
	}

	state, _ := inspect.ServerCode(err)
	return &Error{Kind: ErrNotInstalled, SQLState: state, Hint: ownerCheckHint, Err: ownerCheckError{err}}
}

// isOwnerCheckDenied reports whether explainOwnerCheck has added its hint. The server's number does not show that,
// because a wrong password and a missing privilege on another routine have the same numbers.
func isOwnerCheckDenied(err error) bool { return errors.As(err, new(ownerCheckError)) }

// ownerCheckError is the server's refusal to run check_owner.
type ownerCheckError struct{ error }

func (e ownerCheckError) Unwrap() error { return e.error }

// lockAggregates comes before the INSERTs, so that each aggregate's ids are allocated in commit order. All libraries lock
// in the order of the keys' bytes, so two batches cannot deadlock.
func (m mysql) lockAggregates(ctx context.Context, q adapter.Querier, rows []outboxRow) error {
	var keys []string
	for i := range rows {
		if row := &rows[i]; !row.Unordered || row.AggregateSeq != nil {
			keys = append(keys, sequenceKey(aggregate{row.AggregateType, row.AggregateID}))
		}
	}
	slices.Sort(keys)

	for _, key := range slices.Compact(keys) {
		_, err := q.Exec(ctx, statement(`
			INSERT INTO `+m.database+`.outbox_sequence (aggregate_key)
			VALUES (`+mysqlKey+`)
			ON DUPLICATE KEY UPDATE drawn = drawn`, key))
		if err != nil {
			return m.explainDeniedLock(err)
		}
	}
	return nil
}

func (m mysql) explainDeniedLock(err error) error {
	if !hasMySQLNumber(err, 1142, 1143) {
		return err
	}

	state, _ := inspect.ServerCode(err)
	hint := "GRANT SELECT, INSERT, UPDATE ON " + m.database + ".outbox_sequence TO this user"
	return &Error{Kind: ErrNotInstalled, SQLState: state, Hint: hint, Err: err}
}

// useSeq records the event's sequence number, if it has one.
func (m mysql) useSeq(ctx context.Context, q adapter.Querier, row *outboxRow) error {
	if row.AggregateSeq == nil {
		return nil
	}

	key := sequenceKey(aggregate{row.AggregateType, row.AggregateID})
	seq := *row.AggregateSeq
	changed, err := q.Exec(ctx, statement(`
		UPDATE `+m.database+`.outbox_sequence SET published = ?
		WHERE aggregate_key = `+mysqlKey+` AND (published IS NULL OR published < ?)`, seq, key, seq))
	if err == nil && changed == 0 {
		const problem = "%s/%s has had an event with the number %d or a greater one"
		return newError(ErrSequenceConflict, sequenceHint, problem, row.AggregateType, row.AggregateID, seq)
	}
	return err
}

func (m mysql) insert(row *outboxRow) adapter.Statement {
	text, binary := row.payloadArgs()
	micros, isRelative := row.available()
	start := "TIMESTAMP '1970-01-01 00:00:00.000000'"
	if isRelative {
		start = "utc_timestamp(6)"
	}
	// newRow has refused a time after the year 9999, which a lax sql_mode would turn into NULL.
	return statement(`INSERT INTO `+m.database+withText(`.outbox (
			event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, payload_binary,
			content_type, headers, destination, available_at
		) VALUES (
			?, $text, $text, ?, $text, ?, $text, CAST(? AS BINARY),
			$text, $text, $text, `+start+` + INTERVAL CAST(? AS SIGNED) MICROSECOND
		)`),
		row.ID, row.AggregateType, row.AggregateID, row.seqArg(), row.Type, int64(row.SchemaVersion), text, binary,
		row.ContentType, row.headersJSON, row.destinationArg(), micros)
}

func (m mysql) nextSeq(ctx context.Context, q adapter.Querier, of aggregate) (int64, error) {
	if err := m.checkOwnerOnce(ctx, q); err != nil {
		return 0, err
	}

	_, err := q.Exec(ctx, statement(`
		INSERT INTO `+m.database+`.outbox_sequence (aggregate_key, drawn) VALUES (`+mysqlKey+`, 1)
		ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1`, sequenceKey(of)))
	if err != nil {
		return 0, m.explainDeniedLock(err)
	}
	return queryValue[int64](ctx, q, statement(`
		SELECT drawn FROM `+m.database+`.outbox_sequence
		WHERE aggregate_key = `+mysqlKey+` FOR UPDATE`, sequenceKey(of)))
}

func (m mysql) storeSchedule(ctx context.Context, q adapter.Querier, s Schedule, payload string) error {
	if err := m.checkOwnerOnce(ctx, q); err != nil {
		return err
	}

	const call = "store_schedule($text, $text, $text, $text, $text)"
	_, err := q.Exec(ctx, m.procedure(call, s.Name, s.Cron, s.EventType, payload, s.Zone))
	return explainSchedule(err)
}

func (m mysql) removeSchedule(ctx context.Context, q adapter.Querier, name string) error {
	if err := m.checkOwnerOnce(ctx, q); err != nil {
		return err
	}

	_, err := q.Exec(ctx, m.procedure("remove_schedule($text)", name))
	return err
}

func (m mysql) accept(ctx context.Context, q adapter.Querier, consumer, eventID string) (bool, error) {
	return queryValue[bool](ctx, q, m.call("accept($text, ?)", consumer, eventID))
}

func (m mysql) acceptInOrder(ctx context.Context, q adapter.Querier, at position, eventID string) (string, error) {
	const function = "accept_in_order($text, $text, $text, ?, ?)"
	return queryValue[string](ctx, q, m.call(function, at.consumer, at.typ, at.id, at.seq, eventID))
}

func (m mysql) acceptNewer(ctx context.Context, q adapter.Querier, at position) (bool, error) {
	return queryValue[bool](ctx, q, m.call("accept_newer($text, $text, $text, ?)", at.consumer, at.typ, at.id, at.seq))
}

func (mysql) explain(err error, part string) error {
	switch state, number := inspect.ServerCode(err); number {
	case 1049, 1054, 1146, 1305: // no such database, column, table or routine
		return notInstalled(err, state, part)
	default:
		return explainCode(err, state)
	}
}
