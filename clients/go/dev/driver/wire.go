package main

import (
	"encoding/json"
	"time"

	"postbox"
)

// request has the fields of all requests and steps.
type request struct {
	Do            string
	Steps         []request
	Rollback      bool
	Traceparent   string
	CorrelationID string `json:"correlation_id"`
	With          string
	Event         wireEvent
	Events        []wireEvent
	Headers       map[string]string
	Body          []byte
	Key           *string
	Secrets       []string
	Database      string
	Part          string
	Consumer      string
	Concurrency   int
	Batch         int
	Rate          string
	PatienceS     float64 `json:"patience_s"`
	Tenant        *bool
	SQL           string
	Order         string
	Total         int64 `json:",string"`
	Note          string
	AggregateType string `json:"aggregate_type"`
	AggregateID   string `json:"aggregate_id"`
	EventID       string `json:"event_id"`
	Seq           *int64 `json:",string"`
	Entity        string
	ID            string
	Action        string
	Data          json.RawMessage

	TimeoutS           *float64 `json:"timeout_s"`
	StatementTimeoutS  float64  `json:"statement_timeout_s"`
	WarnAfterS         float64  `json:"warn_after_s"`
	ShutdownTimeoutS   float64  `json:"shutdown_timeout_s"`
	UntilEmpty         bool     `json:"until_empty"`
	OwnSession         bool     `json:"own_session"`
	List               string
	Middleware         bool
	WithoutTransaction bool `json:"without_transaction"`
}

type wireEvent struct {
	EventID       string            `json:"event_id"`
	EventType     string            `json:"event_type"`
	AggregateType string            `json:"aggregate_type"`
	AggregateID   string            `json:"aggregate_id"`
	AggregateSeq  *int64            `json:"aggregate_seq,string"`
	SchemaVersion int32             `json:"schema_version"`
	ContentType   string            `json:"content_type"`
	Headers       map[string]string `json:"headers"`
	Binary        []byte            `json:"binary"`
	Attempts      int               `json:"attempts"`
	JSON          *string           `json:"json,omitempty"`
	Destination   string            `json:"destination,omitempty"`
	DelayS        float64           `json:"delay_s,omitempty"`
	Ordered       *bool             `json:"ordered,omitempty"`
}

func (w wireEvent) event() postbox.Event {
	event := postbox.Event{
		ID:            w.EventID,
		Type:          w.EventType,
		AggregateType: w.AggregateType,
		AggregateID:   w.AggregateID,
		AggregateSeq:  w.AggregateSeq,
		SchemaVersion: w.SchemaVersion,
		ContentType:   w.ContentType,
		Headers:       w.Headers,
		Binary:        w.Binary,
		Destination:   w.Destination,
		Delay:         seconds(w.DelayS),
		Ordered:       w.Ordered != nil && *w.Ordered,
		Unordered:     w.Ordered != nil && !*w.Ordered,
	}
	if w.JSON != nil {
		event.JSON = json.RawMessage(*w.JSON)
	}
	return event
}

func resultOf(m *postbox.Message) wireEvent {
	return wireEvent{
		EventID:       m.ID,
		EventType:     m.Type,
		AggregateType: m.AggregateType,
		AggregateID:   m.AggregateID,
		AggregateSeq:  m.AggregateSeq,
		SchemaVersion: m.SchemaVersion,
		ContentType:   m.ContentType,
		Headers:       m.Headers,
		Binary:        m.Payload,
		Attempts:      m.Attempts,
	}
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

type orderPlaced struct {
	Order string `json:"order"`
	Total int64  `json:"total"`
	Note  string `json:"note"`
}

func (o orderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: o.Order, SchemaVersion: 2}
}
