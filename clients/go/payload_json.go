package postbox

// This file parses a JSON payload. A payload can be large, so the common case neither copies it nor reads it more often
// than it must.

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"reflect"
)

var errNoValue = errors.New("the payload is missing, null or not JSON")

// decodeJSON is [json.Unmarshal], except that it refuses null, and that an interface gets a [json.Number]. A float64 would
// round large integers.
func decodeJSON[E any](payload []byte, target *E) error {
	if isNull(payload) {
		return errNoValue
	}

	if !shapeOf(reflect.TypeFor[E]()).needsNumbers {
		err := json.Unmarshal(payload, target)
		if err != nil && !json.Valid(payload) {
			return errNoValue
		}
		return err
	}

	// Only a decoder has UseNumber. It copies the payload, and ignores what follows the first value.
	if !json.Valid(payload) {
		return errNoValue
	}

	decoder := json.NewDecoder(bytes.NewReader(payload))
	decoder.UseNumber()
	return decoder.Decode(target)
}

// reachesInterface also holds for a type with UnmarshalJSONFrom, which can fill an interface with the decoder's options.
func reachesInterface(typ reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[typ] {
		return false
	}
	seen[typ] = true

	if reflect.PointerTo(typ).Implements(reflect.TypeFor[jsonv2.UnmarshalerFrom]()) {
		return true
	}

	switch typ.Kind() {
	case reflect.Interface:
		return true

	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return reachesInterface(typ.Elem(), seen)

	case reflect.Struct:
		for field := range typ.Fields() {
			if reachesInterface(field.Type, seen) {
				return true
			}
		}
	}
	return false
}

// outlineOf decodes valid JSON into maps, slices and nil. Every string, number and boolean becomes true.
func outlineOf(payload []byte) any {
	// The decoder reads a bytes.Buffer in place.
	return readOutline(jsontext.NewDecoder(bytes.NewBuffer(payload), json.DefaultOptionsV1()))
}

// readOutline ignores errors, because the JSON is valid.
func readOutline(decoder *jsontext.Decoder) any {
	token, _ := decoder.ReadToken()

	switch token.Kind() {
	case jsontext.KindBeginObject:
		object := map[string]any{}
		for decoder.PeekKind() == jsontext.KindString {
			key, _ := decoder.ReadToken()
			name := key.String() // the next read invalidates the token
			object[name] = readOutline(decoder)
		}
		_, _ = decoder.ReadToken()
		return object

	case jsontext.KindBeginArray:
		elements := []any{}
		for decoder.PeekKind() != jsontext.KindEndArray && decoder.PeekKind() != jsontext.KindInvalid {
			elements = append(elements, readOutline(decoder))
		}
		_, _ = decoder.ReadToken()
		return elements

	case jsontext.KindNull:
		return nil

	default:
		return true
	}
}
