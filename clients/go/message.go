package postbox

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"reflect"
	"time"
)

// Message is an event as a consumer receives it.
type Message struct {
	// ID is the same in every delivery. Use it as the idempotency key of external calls, which no rollback undoes.
	ID string
	// Type says what happened, such as "order.placed". It is empty if the producer did not set it.
	Type string
	// AggregateType is the kind of entity that changed, such as "order".
	AggregateType string
	// AggregateID is that entity's id. It is empty if the event has none.
	AggregateID string
	// AggregateSeq is the event's number within its aggregate, or nil.
	AggregateSeq *int64
	// SchemaVersion is the version of the payload's schema.
	SchemaVersion int32
	// ContentType is the payload's media type.
	ContentType string
	// Headers are the producer's headers, such as traceparent.
	Headers map[string]string
	// Payload is nil for a tombstone.
	Payload []byte
	// Topic is where the event arrived. Only a running [Consumer] sets it.
	Topic string
	// Attempts counts the earlier attempts that failed. Only a running [Consumer] sets it.
	Attempts int
	// PublishedAt is when the event was written to the outbox, in UTC. For a broker's message it is the message's time,
	// or else that of its arrival. [Decode] does not set it.
	PublishedAt time.Time
	// IsBackfill says that an operator has queued the event from the history, as with `postbox consumers add --since`.
	// A handler can use it to skip a notification about an old event.
	IsBackfill bool
}

// PayloadOf decodes the message's JSON payload. It returns [ErrBadMessage] if the message has another event type or
// schema version than E, or if the payload does not fit E.
//
// Unlike [json.Unmarshal], it refuses a payload in which a field is missing or null, because the event would be applied
// with a zero in its place. That includes the fields of nested structs, and a null in a slice or a map. A field is
// optional if it can be nil, or has the option omitempty or omitzero. Unknown fields are ignored. A type with its own
// UnmarshalJSON or UnmarshalJSONFrom does its own checks.
func PayloadOf[E Typed](message *Message) (E, error) {
	value := blank[E]()
	if want := routeOf[E](); want != (route{message.Type, message.SchemaVersion}) {
		const problem = "the event is %q version %d, but %T is %q version %d"
		return value, newError(ErrBadMessage, "", problem,
			message.Type, message.SchemaVersion, value, want.eventType, want.version)
	}

	err := decodeJSON(message.Payload, &value)
	if errors.Is(err, errNoValue) {
		return value, newError(ErrBadMessage, "", "the payload of %q is missing, null or not JSON", message.Type)
	}
	if err != nil {
		if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
			mismatch.Field = withoutMapKeys(reflect.TypeFor[E](), mismatch.Field)
		}
		return value, newError(ErrBadMessage, "", "the payload does not fit %T: %w", value, err)
	}

	if path := missingField(reflect.TypeFor[E](), message.Payload); path != "" {
		const hint = "if the field is optional, make it a pointer or tag it with omitempty"
		return value, newError(ErrBadMessage, hint, "the payload lacks the field %q of %T", path, value)
	}
	return value, nil
}

// route selects a handler.
type route struct {
	eventType string
	version   int32
}

func routeOf[E Typed]() route {
	meta := blank[E]().EventMeta()
	return route{meta.Type, cmp.Or(meta.SchemaVersion, 1)}
}

// blank returns E's zero value, or a pointer to a zero value if E is a pointer.
func blank[E any]() (value E) {
	if typ := reflect.TypeFor[E](); typ.Kind() == reflect.Pointer {
		return reflect.New(typ.Elem()).Interface().(E)
	}
	return value
}

func isNull(text []byte) bool { return string(bytes.TrimSpace(text)) == "null" }
