package postbox

// This file checks an event and turns it into a row. No SQL runs here, so an error leaves the transaction usable.

import (
	"cmp"
	"encoding/json"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const (
	mediaJSON   = "application/json"
	mediaBinary = "application/octet-stream"
	payloadHint = "store large content elsewhere and publish a reference to it"
	// yearMax is the last year that all databases support.
	yearMax = 9999
)

// reservedHeaders are the names that the relay sets, as headerKey spells them.
var reservedHeaders = map[string]bool{
	"event_id": true, "event_type": true, "aggregate_type": true, "content_type": true, "schema_version": true,
	"aggregate_seq": true, "replay": true, "tombstone": true, "ce_specversion": true, "ce_id": true, "ce_source": true,
	"ce_type": true, "ce_subject": true, "ce_time": true, "ce_datacontenttype": true, "ce_schemaversion": true,
	"ce_sequence": true, "ce_replay": true,
}

// outboxRow is a valid event with all defaults applied.
type outboxRow struct {
	Event
	// payloadJSON is nil unless the event has a JSON payload.
	payloadJSON []byte
	headersJSON string
}

// newRow has no payload limit if payloadBytesMax is zero.
func newRow(event Event, payloadBytesMax int) (outboxRow, error) {
	row := outboxRow{Event: event, headersJSON: "{}"}
	if err := cmp.Or(checkFields(&event), checkHeaders(event.Headers)); err != nil {
		return row, err
	}
	var err error
	if row.payloadJSON, err = encodeJSON(event.JSON); err != nil {
		return row, err
	}
	if err := checkPayloadSize(len(row.payloadJSON)+len(event.Binary), payloadBytesMax); err != nil {
		return row, err
	}
	if event.ID == "" {
		row.ID = newUUID()
	} else if row.ID = parseUUID(event.ID); row.ID == "" {
		return row, newError(ErrInvalidEvent, "leave ID empty to get a new one", "the id %q is not a UUID", event.ID)
	}
	if len(event.Headers) > 0 {
		text, _ := json.Marshal(event.Headers) // a map of strings cannot fail
		row.headersJSON = string(text)
	}
	if event.Binary != nil {
		row.ContentType = cmp.Or(event.ContentType, mediaBinary)
	}
	row.ContentType = cmp.Or(row.ContentType, mediaJSON)
	row.SchemaVersion = cmp.Or(event.SchemaVersion, 1)
	return row, nil
}

func checkPayloadSize(size, bytesMax int) error {
	if bytesMax != 0 && size > bytesMax {
		return newError(ErrPayloadTooLarge, payloadHint, "%d bytes, over the limit of %d", size, bytesMax)
	}
	return nil
}

func checkFields(event *Event) error {
	switch {
	case event.Type == "" || event.AggregateType == "":
		return newError(ErrInvalidEvent, "set both", "Type or AggregateType is empty")
	case event.JSON != nil && event.Binary != nil:
		return newError(ErrInvalidEvent, "set only one", "both JSON and Binary are set")
	case event.Delay != 0 && !event.AvailableAt.IsZero():
		return newError(ErrInvalidEvent, "set only one", "both Delay and AvailableAt are set")
	case event.Ordered && event.Unordered:
		return newError(ErrInvalidEvent, "set only one", "both Ordered and Unordered are set")
	case event.AvailableAt.UTC().Year() > yearMax:
		return newError(ErrInvalidEvent, "check its unit", "AvailableAt is after the year %d", yearMax)
	case event.SchemaVersion < 0:
		return newError(ErrInvalidEvent, "count versions from 1", "SchemaVersion is %d", event.SchemaVersion)
	case strings.ContainsFunc(event.ContentType, unicode.IsControl):
		return newError(ErrInvalidEvent, "remove it", "ContentType contains a control character")
	}
	for _, field := range event.texts() {
		if !isText(field.value) {
			return newError(ErrInvalidEvent, "encode it", "%s contains a NUL byte or is not UTF-8", field.name)
		}
	}
	return nil
}

type textField struct{ name, value string }

func (e *Event) texts() [5]textField {
	return [...]textField{
		{"Type", e.Type},
		{"AggregateType", e.AggregateType},
		{"AggregateID", e.AggregateID},
		{"ContentType", e.ContentType},
		{"Destination", e.Destination},
	}
}

// isText reports whether every database stores the text as it is.
func isText(text string) bool {
	return utf8.ValidString(text) && !strings.Contains(text, "\x00")
}

// checkHeaders keeps values out of its errors, because they may be secret.
func checkHeaders(headers map[string]string) error {
	for name, value := range headers {
		switch {
		case name == "" || strings.ContainsFunc(name, isOutsideToken):
			const hint = "use ASCII letters, digits, `-`, `_` and `.`"
			return newError(ErrInvalidEvent, hint, "the header name %q is not an HTTP token", name)
		case reservedHeaders[headerKey(name)]:
			return newError(ErrInvalidEvent, "choose another name", "the header name %q is reserved by postbox", name)
		case !isHeaderValue(value):
			const problem = "the header %q contains a line break or a NUL byte, or is not UTF-8"
			return newError(ErrInvalidEvent, "encode the value", problem, name)
		}
	}
	return nil
}

func isOutsideToken(r rune) bool {
	return r <= ' ' || r > '~' || strings.ContainsRune(`"(),/:;<=>?@[\]{}`, r)
}

func isHeaderValue(value string) bool {
	return isText(value) && !strings.ContainsAny(value, "\r\n")
}

// headerKey is the form in which header names are compared.
func headerKey(name string) string {
	return strings.ReplaceAll(strings.ToLower(name), "-", "_")
}

// encodeJSON returns nil for nil.
func encodeJSON(value any) ([]byte, error) {
	var text []byte
	switch value := value.(type) {
	case nil:
		return nil, nil
	case []byte: // would silently become a base64 string
		return nil, newError(ErrInvalidEvent, "convert JSON text to json.RawMessage", "the JSON value is a []byte")
	case json.RawMessage: // Marshal would remove its white space
		if text = value; !json.Valid(text) {
			return nil, newError(ErrInvalidEvent, "", "the json.RawMessage is not valid JSON")
		}
	default:
		var err error
		if text, err = json.Marshal(value); err != nil {
			return nil, &Error{Kind: ErrInvalidEvent, Err: err}
		}
	}
	if !utf8.Valid(text) {
		return nil, newError(ErrInvalidEvent, "", "the JSON is not UTF-8")
	}
	return text, nil
}

// available returns the earliest delivery time in microseconds, or nil for none. The time counts from the database's
// clock if isRelative, and otherwise from the Unix epoch.
func (r *outboxRow) available() (micros any, isRelative bool) {
	switch {
	case r.Delay > 0:
		return r.Delay.Microseconds(), true
	case r.AvailableAt.After(time.Unix(0, 0)):
		return r.AvailableAt.UnixMicro(), false
	default:
		return nil, false
	}
}

// The next three methods return arguments for nullable columns. Drivers disagree about typed nil values.

func (r *outboxRow) seqArg() any {
	if r.AggregateSeq == nil {
		return nil
	}
	return *r.AggregateSeq
}

func (r *outboxRow) payloadArgs() (text, binary any) {
	if r.payloadJSON != nil {
		text = string(r.payloadJSON)
	}
	if r.Binary != nil {
		binary = r.Binary
	}
	return text, binary
}

func (r *outboxRow) destinationArg() any {
	if r.Destination == "" {
		return nil
	}
	return r.Destination
}
