package postbox

// This file decodes the leases that the queue returns.

import (
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"

	"postbox/internal/adapter"
)

var errUndecodable = errors.New("postbox: cannot decode the queue's reply")

// lease holds the events of one transaction, of which there is at least one.
type lease struct {
	// id is a checked UUID, and so is safe in a SQL literal.
	id string
	// isGuarded is false for a lease from take, on the queue's first version.
	isGuarded bool
	messages  []*Message
}

// leaseReader groups adjacent events by their lease.
type leaseReader struct {
	isGuarded bool
	leases    []*lease
}

// readRow reads a row of take, or of MySQL's dispatch.
func (r *leaseReader) readRow(row adapter.Row) error {
	var m Message
	var id string
	var headers string
	var payload sql.Null[[]byte]
	var unused any

	columns := []any{
		&id, &m.ID, &m.Type, &m.AggregateType, &m.AggregateID, &m.AggregateSeq, &m.SchemaVersion, &m.ContentType,
		&headers, &payload, &m.Topic, &m.Attempts, &unused,
	}
	if r.isGuarded {
		columns = append(columns, &unused) // refuses_commit: the handles that can refuse a commit always do
	}
	if err := row.Scan(columns...); err != nil {
		return err
	}

	m.Payload = payloadBytes(payload)
	return r.add(id, &m, headers)
}

// dispatchedEvent is an element of the JSON array from PostgreSQL's dispatch.
type dispatchedEvent struct {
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
	Topic         string   `json:"topic"`
	Attempts      int      `json:"attempts"`
}

type hexBytes []byte

func (b *hexBytes) UnmarshalText(text []byte) (err error) {
	*b, err = hex.AppendDecode([]byte{}, text)
	return err
}

func (r *leaseReader) readJSON(row adapter.Row) error {
	var text []byte
	if err := row.Scan(&text); err != nil {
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
		if err := r.add(event.Lease, message, event.Headers); err != nil {
			return err
		}
	}
	return nil
}

func (r *leaseReader) add(id string, message *Message, headers string) error {
	if err := json.Unmarshal([]byte(headers), &message.Headers); err != nil {
		return fmt.Errorf("%w: the headers of event %s: %w", errUndecodable, message.ID, err)
	}

	if len(r.leases) == 0 || r.leases[len(r.leases)-1].id != id {
		if parseUUID(id) == "" {
			return fmt.Errorf("%w: the lease %q is not a UUID", errUndecodable, id)
		}
		r.leases = append(r.leases, &lease{id: id, isGuarded: r.isGuarded})
	}

	last := r.leases[len(r.leases)-1]
	last.messages = append(last.messages, message)
	return nil
}

// payloadBytes keeps an empty payload apart from a tombstone, which not every driver does.
func payloadBytes(column sql.Null[[]byte]) []byte {
	if column.Valid && column.V == nil {
		return []byte{}
	}
	return column.V
}
