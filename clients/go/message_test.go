package postbox_test

import (
	"fmt"
	"net/http"
	"testing"

	"postbox"
	. "postbox/internal/testkit/expect"
)

type refunded struct {
	OrderPlaced
	Reason *string `json:"reason"`
	Note   string  `json:"note,omitempty"`
	Extra  any     `json:"extra"`
}

func (*refunded) EventMeta() postbox.Meta { return postbox.Meta{Type: "refunded", SchemaVersion: 2} }

func TestAPayloadMustFitItsType(t *testing.T) {
	decode := func(version int32, payload string) (*refunded, error) {
		message := postbox.Message{Type: "refunded", SchemaVersion: version, Payload: []byte(payload)}
		return postbox.PayloadOf[*refunded](&message)
	}
	event := Must(decode(2, `{"ID": 1, "total": 0, "extra": 9223372036854775807, "unknown": true}`))
	Equal(t, fmt.Sprint(event.ID, " ", event.Extra), "1 9223372036854775807")
	Is(t, ErrorOf(decode(1, `{"id": 1, "total": 2}`)), postbox.ErrBadMessage)
	for _, payload := range []string{
		"", "null", "[]", `{"id": 1}`, `{"id": 1, "total": null}`, `{"id": 1, "total": 1.5}`, `{"id": 1, "total": 2} 3`,
	} {
		Is(t, ErrorOf(decode(2, payload)), postbox.ErrBadMessage)
	}
}

func TestAPayloadThatIsNotJSONIsNamedAsSuch(t *testing.T) {
	for _, payload := range []string{"", " null ", `{"value": 1`, `{"value": 1} 2`} {
		message := postbox.Message{Type: "holding", SchemaVersion: 1, Payload: []byte(payload)}

		Contains(t, fmt.Sprint(ErrorOf(postbox.PayloadOf[holding[int]](&message))), "missing, null or not JSON")
		Contains(t, fmt.Sprint(ErrorOf(postbox.PayloadOf[holding[any]](&message))), "missing, null or not JSON")
	}
}

func TestANestedInterfaceKeepsALargeInteger(t *testing.T) {
	type tree struct {
		Children []*tree
		Labels   map[string][]any
	}

	const payload = `{"value": {"children": [{"labels": {"a": [9223372036854775807]}}]}}`
	message := postbox.Message{Type: "holding", SchemaVersion: 1, Payload: []byte(payload)}
	event := Must(postbox.PayloadOf[holding[tree]](&message))

	Equal(t, fmt.Sprint(event.Value.Children[0].Labels), "map[a:[9223372036854775807]]")
	Equal(t, string(message.Payload), payload)
}

func TestDecodeReadsTheHeadersOfNetHTTP(t *testing.T) {
	header := http.Header{}
	for name, value := range map[string]string{"event-id": "1", "webhook-id": "1", "correlation_id": "req-7"} {
		header.Set(name, value)
	}
	message := Must(postbox.Decode(header, nil, nil))
	Equal(t, message.Headers["correlation_id"], "req-7")
	Equal(t, message.Payload != nil, true)
}
