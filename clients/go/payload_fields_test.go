package postbox_test

import (
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"postbox"
	. "postbox/internal/testkit/expect"
)

// holding is an event with one field of any type.
type holding[T any] struct {
	Value T `json:"value"`
}

func (holding[T]) EventMeta() postbox.Meta { return postbox.Meta{Type: "holding"} }

func decodeValue[T any](value string) error {
	message := postbox.Message{Type: "holding", SchemaVersion: 1, Payload: []byte(`{"value": ` + value + `}`)}
	return ErrorOf(postbox.PayloadOf[holding[T]](&message))
}

func accepts[T any](t *testing.T, value string) {
	t.Helper()
	Equal(t, decodeValue[T](value), nil)
}

func lacks[T any](t *testing.T, value, path string) {
	t.Helper()
	err := decodeValue[T](value)

	Is(t, err, postbox.ErrBadMessage)
	Contains(t, fmt.Sprint(err), fmt.Sprintf("lacks the field %q", path))
}

type Item struct {
	Name  string `json:"name"`
	Price int64  `json:"price"`
}

type category struct {
	Name     string     `json:"name"`
	Children []category `json:"children"`
}

// lenient takes any JSON.
type lenient struct{ Item Item }

func (*lenient) UnmarshalJSON([]byte) error { return nil }

// streaming takes any JSON, through the method of encoding/json/v2.
type streaming struct{ Item Item }

func (*streaming) UnmarshalJSONFrom(decoder *jsontext.Decoder) error { return decoder.SkipValue() }

// nullText stands for a type such as pgtype.Text, whose zero value is null.
type nullText struct{ lenient }

func (nullText) MarshalJSON() ([]byte, error) { return []byte("null"), nil }

// currency has no valid zero value.
type currency string

func (currency) MarshalText() ([]byte, error) { return nil, errors.New("unknown currency") }

// fragile panics if its zero value is encoded.
type fragile struct{ Amount *int }

func (f fragile) MarshalJSON() ([]byte, error) { return json.Marshal(*f.Amount) }

func TestANestedFieldMustBePresent(t *testing.T) {
	const whole = `{"name": "tea", "price": 0}`
	const partial = `{"name": "tea"}`

	accepts[Item](t, whole)
	accepts[Item](t, `{"NAME": "tea", "Price": 1, "unknown": 1e999}`)
	lacks[Item](t, partial, "value.price")
	lacks[Item](t, `{"name": "tea", "price": null}`, "value.price")

	accepts[*Item](t, "null")
	lacks[*Item](t, partial, "value.price")

	accepts[[]Item](t, "null")
	accepts[[]Item](t, "[]")
	lacks[[]Item](t, "["+whole+","+partial+"]", "value[1].price")
	lacks[[1]Item](t, "["+partial+"]", "value[0].price")

	accepts[map[string]Item](t, `{"a": `+whole+`}`)
	lacks[map[int][]*Item](t, `{"7": [null, `+partial+`]}`, "value[*][1].price")

	lacks[category](t, `{"name": "a", "children": [{"name": "b", "children": [{}]}]}`, "value.children[0].children[0].name")
}

func TestKeysAreReadAsEncodingJSONReadsThem(t *testing.T) {
	accepts[Item](t, `{"n\u0061me": "tea", "price": null, "price": 1}`)
	accepts[Item](t, "{\"\xff\": [[], {}], \"name\": \"\xff\", \"price\": 1}")
	lacks[Item](t, `{"name": "tea", "price": 1, "price": null}`, "value.price")
}

func TestANullElementNeedsATypeThatCanBeNull(t *testing.T) {
	lacks[[]Item](t, "[null]", "value[0]")
	lacks[map[string]int](t, `{"a": null}`, "value[*]")

	accepts[[]*Item](t, "[null]")
	accepts[[]nullText](t, "[null]")
	accepts[map[string]any](t, `{"a": null, "b": [null]}`)
}

func TestTheHintMakesANestedFieldOptional(t *testing.T) {
	const hint = `make it a pointer or tag it with omitempty`
	Equal(t, strings.HasSuffix(fmt.Sprint(decodeValue[Item]("{}")), hint), true)

	type optional struct {
		Name  *string   `json:"name"`
		Price int64     `json:"price,omitempty"`
		Gift  Item      `json:"gift,omitempty"`
		At    time.Time `json:"at,omitzero"`
	}
	accepts[optional](t, "{}")
	lacks[optional](t, `{"gift": {"price": 1}}`, "value.gift.name")
}

func TestATypeWithItsOwnDecodingDoesItsOwnChecks(t *testing.T) {
	accepts[lenient](t, "{}")
	accepts[streaming](t, "{}")
	accepts[[]*lenient](t, `[{"Item": {}}]`)
	accepts[json.RawMessage](t, "[null]")
	accepts[[]byte](t, `"AA=="`)
	accepts[time.Time](t, `"2020-01-01T00:00:00Z"`)

	accepts[struct{ Note nullText }](t, "{}")
	lacks[struct{ At time.Time }](t, "{}", "value.At")
}

func TestAZeroValueThatCannotBeEncodedIsStillChecked(t *testing.T) {
	lacks[struct{ Currency currency }](t, "{}", "value.Currency")
	lacks[[]struct{ Total fragile }](t, "[{}]", "value[0].Total")
}

func TestFieldsHaveTheNamesThatEncodingJSONGivesThem(t *testing.T) {
	type skipped struct {
		Ignored  int `json:"-"`
		Callback func()
		_        int
	}
	accepts[skipped](t, "{}")

	type shadowing struct {
		Item
		Price *int64 `json:"price"`
	}
	accepts[shadowing](t, `{"name": "tea"}`)
	lacks[shadowing](t, "{}", "value.name")

	type left struct{ Tied, Won int }
	type right struct {
		Tied   int
		Winner *int `json:"Won"`
	}
	accepts[struct {
		left
		right
	}](t, "{}")

	type cased struct {
		Lower int `json:"id"`
		Upper int `json:"ID"`
	}
	lacks[cased](t, `{"id": 1}`, "value.ID")

	type strict struct {
		ID int `json:"id,case:strict"`
	}
	accepts[strict](t, `{"id": 1}`)
	lacks[strict](t, `{"ID": 1}`, "value.id")

	type symbolic struct {
		Price int `json:"€"`
	}
	accepts[symbolic](t, `{"€": 1}`)
	lacks[symbolic](t, `{"Price": 1}`, "value.€")
}

func TestTheOptionEmbedMovesFieldsIntoTheOuterObject(t *testing.T) {
	type line struct {
		Item Item `json:",embed"`
	}
	accepts[line](t, `{"name": "tea", "price": 1}`)
	lacks[line](t, `{"name": "tea"}`, "value.price")
	lacks[line](t, `{"Item": {"name": "tea", "price": 1}}`, "value.name")

	type cart struct {
		ID    int             `json:"id"`
		Items map[string]Item `json:",embed"`
	}
	accepts[cart](t, `{"id": 1}`)
	accepts[cart](t, `{"ID": 1, "a": {"name": "tea", "price": 1}}`)
	lacks[cart](t, `{"id": 1, "a": {"name": "tea"}}`, "value[*].price")

	type open struct {
		Rest jsontext.Value `json:",embed"`
	}
	accepts[open](t, `{"a": null}`)
}

func TestAnErrorNamesFieldsButNoMapKeys(t *testing.T) {
	type cart struct {
		Items map[string]Item `json:",embed"`
	}
	const key = "ann@example.com"
	const object = `{"` + key + `": {"price": true}}`

	for path, err := range map[string]error{
		".value.1.price of": decodeValue[[]*Item](`[null, {"price": true}]`),
		".value.0.* of":     decodeValue[[]map[string]Item]("[" + object + "]"),
		".value.* of":       decodeValue[cart](object),
	} {
		Is(t, err, postbox.ErrBadMessage)
		Contains(t, fmt.Sprint(err), path)
		Equal(t, strings.Contains(fmt.Sprint(err), key), false)
	}
}

func TestAnEmbeddedPointerIsCheckedIfItIsPresent(t *testing.T) {
	type Line struct {
		*Item
		*Line
		Count int `json:"count"`
	}

	accepts[Line](t, `{"count": 1}`)
	lacks[Line](t, `{"count": 1, "name": "tea"}`, "value.price")
}
