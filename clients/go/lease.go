package postbox

// This file decodes the leases that the queue returns.

import (
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"postbox/internal/adapter"
)

var errUndecodable = errors.New("postbox: cannot decode the queue's reply")

// lease holds the events of one transaction, of which there is at least one.
type lease struct {
	// id is a checked UUID, and so is safe in a SQL literal.
	id       string
	messages []*Message
	// repeats has the messages that a rebuild delivers again.
	repeats map[*Message]bool
	// epoch is that of held when the lease was requested.
	epoch uint64
	// isExternal means that the handler has no transaction.
	isExternal bool
	// calledAt is nil unless a handler is running.
	calledAt atomic.Pointer[time.Time]
	// lost tells the running handler's slot that the lease or its transaction is gone.
	lost chan struct{}
}

func (l *lease) isRepeat(message *Message) bool { return l.repeats[message] }

// reply is the result of one call of the dispatcher. Its exported fields are those of the column status.
type reply struct {
	Lost        []string `json:"lost"`
	IsDrained   bool     `json:"is_drained"`
	LeaseMillis int64    `json:"lease_ms"`
	// WaitMillis is for how long a worker that listens has no reason to call, unless it is notified or a lease ends
	// without a commit. It is 0 if the database names no wait.
	WaitMillis int64 `json:"wait_ms"`
	// Warnings has all of the database's present warnings. It is nil if this reply does not list them.
	Warnings []queueWarning `json:"warnings"`
	// Paused is the reason for a handler's pause, while that lasts.
	Paused *string `json:"paused"`
	// Obstacle comes with IsDrained, if the run cannot apply the events that were committed before it began.
	Obstacle *string `json:"obstacle"`

	leases        []*lease
	largePayloads []largePayload
	hasStatus     bool
}

// largePayload is a payload that PostgreSQL's reply has left out, and that read_payloads returns for the key.
type largePayload struct {
	key     string
	message *Message
}

// queueWarning is a message from the database for the worker's log.
type queueWarning struct {
	Code    string `json:"code"`
	Subject string `json:"subject"`
	Text    string `json:"text"`
	Level   string `json:"level"`
}

func (w queueWarning) logLevel() slog.Level {
	if w.Level == "error" {
		return slog.LevelError
	}
	return slog.LevelWarn
}

// warningKey identifies a warning, whose text can change.
type warningKey struct{ code, subject string }

// delivery has the facts about an event that are not columns on MySQL. There, they are the status of the event's row.
type delivery struct {
	PublishedAt time.Time `json:"published_at"`
	IsBackfill  bool      `json:"is_backfill"`
	IsRepeat    bool      `json:"is_repeat"`
}

// columnCount is the width of MySQL's rows. The worker needs none of the columns that follow attempts, except for
// status.
const columnCount = 15

func skipColumns(count int) []any { return slices.Repeat([]any{new(any)}, count) }

// readStatus reads a row in which status follows these columns.
func (r *reply) readStatus(row adapter.Row, columns ...any) error {
	var status []byte
	if err := row.Scan(append(columns, &status)...); err != nil {
		return err
	}

	r.hasStatus = true
	if status == nil { // the consumer has just been removed, as the next call will report
		return nil
	}
	if err := json.Unmarshal(status, r); err != nil {
		return fmt.Errorf("%w: %w", errUndecodable, err)
	}
	return nil
}

// readRow reads a row of MySQL's dispatch_leases. The first row has only the status.
func (r *reply) readRow(row adapter.Row) error {
	if !r.hasStatus {
		return r.readStatus(row, skipColumns(columnCount-1)...)
	}

	var m Message
	var id string
	var headers string
	var payload sql.Null[[]byte]
	var status []byte

	columns := []any{
		&id, &m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion, &m.ContentType,
		&headers, &payload, &m.Topic, &m.Attempts,
	}
	columns = append(columns, skipColumns(columnCount-len(columns)-1)...)
	if err := row.Scan(append(columns, &status)...); err != nil {
		return err
	}

	var facts delivery
	if err := json.Unmarshal(status, &facts); err != nil {
		return fmt.Errorf("%w: the status of event %s: %w", errUndecodable, m.ID, err)
	}

	m.Payload = payloadBytes(payload)
	return r.add(id, &m, headers, facts)
}

// dispatchedEvent is an element of the JSON array from PostgreSQL's dispatch_leases.
type dispatchedEvent struct {
	delivery

	Lease         string   `json:"lease"`
	ID            string   `json:"event_id"`
	Type          string   `json:"event_type"`
	AggregateType string   `json:"aggregate_type"`
	AggregateID   string   `json:"aggregate_id"`
	AggregateSeq  *int64   `json:"aggregate_seq,string"`
	SchemaVersion int32    `json:"schema_version"`
	ContentType   string   `json:"content_type"`
	Headers       string   `json:"headers"`
	Payload       hexBytes `json:"payload"`
	PayloadKey    *string  `json:"payload_key"`
	Topic         string   `json:"topic"`
	Attempts      int      `json:"attempts"`
}

type hexBytes []byte

func (b *hexBytes) UnmarshalText(text []byte) (err error) {
	*b, err = hex.AppendDecode([]byte{}, text)
	return err
}

// readJSON reads the only row of PostgreSQL's dispatch_leases.
func (r *reply) readJSON(row adapter.Row) error {
	var text []byte
	if err := r.readStatus(row, &text); err != nil {
		return err
	}

	var events []dispatchedEvent
	if err := json.Unmarshal(text, &events); err != nil {
		return fmt.Errorf("%w: %w", errUndecodable, err)
	}

	for _, event := range events {
		message := &Message{
			ID:            event.ID,
			Type:          event.Type,
			AggregateType: event.AggregateType,
			AggregateID:   event.AggregateID,
			AggregateSeq:  event.AggregateSeq,
			SchemaVersion: event.SchemaVersion,
			ContentType:   event.ContentType,
			Payload:       event.Payload,
			Topic:         event.Topic,
			Attempts:      event.Attempts,
		}
		if err := r.add(event.Lease, message, event.Headers, event.delivery); err != nil {
			return err
		}

		if event.PayloadKey != nil {
			r.largePayloads = append(r.largePayloads, largePayload{*event.PayloadKey, message})
		}
	}
	return nil
}

// add groups adjacent events by their lease.
func (r *reply) add(id string, message *Message, headers string, facts delivery) error {
	if err := json.Unmarshal([]byte(headers), &message.Headers); err != nil {
		return fmt.Errorf("%w: the headers of event %s: %w", errUndecodable, message.ID, err)
	}
	message.PublishedAt = facts.PublishedAt.UTC()
	message.IsBackfill = facts.IsBackfill

	if len(r.leases) == 0 || r.leases[len(r.leases)-1].id != id {
		if parseUUID(id) == "" {
			return fmt.Errorf("%w: the lease %q is not a UUID", errUndecodable, id)
		}
		r.leases = append(r.leases, &lease{id: id, repeats: map[*Message]bool{}, lost: make(chan struct{}, 1)})
	}

	last := r.leases[len(r.leases)-1]
	last.messages = append(last.messages, message)
	if facts.IsRepeat {
		last.repeats[message] = true
	}
	return nil
}

// payloadBytes keeps an empty payload apart from a tombstone, which not every driver does.
func payloadBytes(column sql.Null[[]byte]) []byte {
	if column.Valid && column.V == nil {
		return []byte{}
	}
	return column.V
}
