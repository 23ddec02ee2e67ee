package postbox

// This file finds the values that a payload lacks, and that encoding/json would leave zero.

import (
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// payloadShape says what a Go type needs from its JSON value.
type payloadShape struct {
	// isCustom means that the type has its own UnmarshalJSON or UnmarshalJSONFrom.
	isCustom   bool
	isNullable bool
	// needsNumbers means that a JSON number can reach an interface within the type.
	needsNumbers bool
	// fields is empty unless the type is a struct.
	fields []payloadField
}

// payloadField is a field that encoding/json fills. It may belong to an embedded struct.
type payloadField struct {
	// name is empty for a map with the option embed, which takes the keys that no other field takes.
	name       string
	typ        reflect.Type
	isTagged   bool
	isOptional bool
	// isStrict means that the key must have the name's case.
	isStrict bool
	// hasEmbed means that the tag has the option embed.
	hasEmbed bool
	// index is as for [reflect.Type.FieldByIndex].
	index []int
	// pointerIndex is the index of the innermost embedded pointer on the way to the field, or nil.
	pointerIndex []int
}

// shapes caches shapeOf.
var shapes sync.Map

// tagName matches the name that encoding/json reads from a tag. If the name has a backslash or a quote, only an
// identifier at its start counts.
var tagName = regexp.MustCompile(`^[^\\'"\x60]+$|^[\pL_][\pL\pN_]*`)

// missingField returns the path of a value that the payload lacks, such as "items[2].price", or "" if there is none.
// encoding/json must have decoded the payload into the type.
func missingField(typ reflect.Type, payload []byte) string {
	if shapeOf(typ).isCustom {
		return ""
	}

	path, _ := missingIn(typ, outlineOf(payload))
	return strings.TrimPrefix(path, ".")
}

// withoutMapKeys ends the path of a [json.UnmarshalTypeError] at its first map key. A key is data, which must not reach
// the log.
func withoutMapKeys(typ reflect.Type, path string) string {
	if path == "" {
		return ""
	}

	steps := strings.Split(path, ".")
	for i, step := range steps {
		if typ = typeAt(typ, step); typ == nil {
			return strings.Join(append(steps[:i], "*"), ".")
		}
	}
	return path
}

// typeAt returns the type of the field or element that step names, or nil if step is no field's name and no index.
func typeAt(typ reflect.Type, step string) reflect.Type {
	switch typ.Kind() {
	case reflect.Pointer:
		return typeAt(typ.Elem(), step)

	case reflect.Slice, reflect.Array:
		if strings.Trim(step, "0123456789") == "" {
			return typ.Elem()
		}

	case reflect.Struct:
		for _, field := range shapeOf(typ).fields {
			if field.matches(step) {
				return field.typ
			}
		}
	}
	return nil
}

// missingIn returns an empty path if the value itself is missing.
func missingIn(typ reflect.Type, value any) (path string, isMissing bool) {
	shape := shapeOf(typ)
	if value == nil {
		return "", !shape.isNullable
	}
	if shape.isCustom {
		return "", false
	}

	object, isObject := value.(map[string]any)
	elements, _ := value.([]any)

	switch kind := typ.Kind(); {
	case kind == reflect.Pointer:
		return missingIn(typ.Elem(), value)

	case kind == reflect.Struct && isObject:
		return shape.missingInStruct(object)

	case kind == reflect.Map:
		for _, element := range object {
			if path, isMissing := missingIn(typ.Elem(), element); isMissing {
				return "[*]" + path, true // a key is data, which must not reach the log
			}
		}

	case kind == reflect.Slice || kind == reflect.Array:
		for i, element := range elements {
			if path, isMissing := missingIn(typ.Elem(), element); isMissing {
				return fmt.Sprintf("[%d]%s", i, path), true
			}
		}
	}
	return "", false
}

func (s *payloadShape) missingInStruct(object map[string]any) (path string, isMissing bool) {
	for _, field := range s.fields {
		value := s.valueOf(field, object)
		if value == nil && (field.isOptional || s.isInAbsentPointer(field, object)) {
			continue
		}

		if path, isMissing := missingIn(field.typ, value); isMissing {
			if field.name != "" {
				path = "." + field.name + path
			}
			return path, true
		}
	}
	return "", false
}

// valueOf ignores case as encoding/json does, which prefers a field with exactly the key's name.
func (s *payloadShape) valueOf(field payloadField, object map[string]any) any {
	if field.name == "" {
		return s.restOf(object)
	}
	if value, ok := object[field.name]; ok {
		return value
	}

	for key, value := range object {
		hasExactName := func(other payloadField) bool { return other.name == key }
		if field.matches(key) && !slices.ContainsFunc(s.fields, hasExactName) {
			return value
		}
	}
	return nil
}

// restOf returns an object with the keys that match no field, or nil if there are none.
func (s *payloadShape) restOf(object map[string]any) any {
	rest := maps.Clone(object)
	maps.DeleteFunc(rest, func(key string, _ any) bool {
		return slices.ContainsFunc(s.fields, func(field payloadField) bool { return field.matches(key) })
	})

	if len(rest) == 0 {
		return nil
	}
	return rest
}

func (f payloadField) matches(key string) bool {
	return f.name != "" && (key == f.name || !f.isStrict && strings.EqualFold(key, f.name))
}

// isInAbsentPointer reports whether the field belongs to an embedded pointer for which the object has no value.
func (s *payloadShape) isInAbsentPointer(field payloadField, object map[string]any) bool {
	depth := len(field.pointerIndex)
	if depth == 0 {
		return false
	}

	return !slices.ContainsFunc(s.fields, func(other payloadField) bool {
		isInPointer := len(other.index) > depth && slices.Equal(other.index[:depth], field.pointerIndex)
		return isInPointer && s.valueOf(other, object) != nil
	})
}

func shapeOf(typ reflect.Type) *payloadShape {
	if shape, ok := shapes.Load(typ); ok {
		return shape.(*payloadShape)
	}

	pointer := reflect.PointerTo(typ)
	shape := &payloadShape{
		isCustom: pointer.Implements(reflect.TypeFor[json.Unmarshaler]()) ||
			pointer.Implements(reflect.TypeFor[jsonv2.UnmarshalerFrom]()),
		isNullable:   isNullable(typ),
		needsNumbers: reachesInterface(typ, map[reflect.Type]bool{}),
	}
	if typ.Kind() == reflect.Struct {
		shape.fields = withoutHidden(fieldsOf(typ, payloadField{}, nil))
	}

	shapes.Store(typ, shape)
	return shape
}

// isNullable reports whether the type's zero value stands for null, as that of a pointer or of pgtype.Text does.
func isNullable(typ reflect.Type) bool {
	if typ.Kind() == reflect.Func || typ.Kind() == reflect.Chan { // these have no JSON
		return true
	}

	defer func() { _ = recover() }() // the type's MarshalJSON may not expect a zero value
	text, _ := json.Marshal(reflect.New(typ).Interface())
	return isNull(text)
}

// fieldsOf lists the fields of a struct and of the structs that it embeds. parent is the field that embeds the struct,
// and outer has the structs around it.
func fieldsOf(typ reflect.Type, parent payloadField, outer []reflect.Type) (fields []payloadField) {
	if slices.Contains(outer, typ) { // a struct can embed a pointer to itself
		return nil
	}

	for declared := range typ.Fields() {
		tag := declared.Tag.Get("json")

		target := declared.Type
		isPointer := target.Kind() == reflect.Pointer
		if isPointer {
			target = target.Elem()
		}

		isEmbedded := declared.Anonymous && target.Kind() == reflect.Struct
		if tag == "-" || !declared.IsExported() && !isEmbedded {
			continue
		}

		field := newPayloadField(declared, parent)
		if field.hasEmbed && !field.isTagged {
			isEmbedded = target.Kind() == reflect.Struct
			if takesAnyKey(target) {
				field.name = ""
			}
		}

		if field.isTagged || !isEmbedded {
			fields = append(fields, field)
			continue
		}

		if isPointer {
			field.pointerIndex = field.index
		}
		fields = append(fields, fieldsOf(target, field, append(outer, typ))...)
	}
	return fields
}

// takesAnyKey reports whether the option embed lets the type collect an object's remaining keys.
func takesAnyKey(typ reflect.Type) bool {
	return typ == reflect.TypeFor[jsontext.Value]() || typ.Kind() == reflect.Map && typ.Key().Kind() == reflect.String
}

func newPayloadField(declared reflect.StructField, parent payloadField) payloadField {
	parts := strings.Split(declared.Tag.Get("json"), ",")
	name := tagName.FindString(parts[0])
	options := parts[1:]

	return payloadField{
		name:         cmp.Or(name, declared.Name),
		typ:          declared.Type,
		isTagged:     name != "",
		isOptional:   slices.Contains(options, "omitempty") || slices.Contains(options, "omitzero"),
		isStrict:     slices.Contains(options, "case:strict"),
		hasEmbed:     slices.Contains(options, "embed"),
		index:        slices.Concat(parent.index, declared.Index),
		pointerIndex: parent.pointerIndex,
	}
}

// withoutHidden applies encoding/json's rule for fields of the same name: the least nested field wins, and then the
// tagged one. After a tie, none is filled.
func withoutHidden(fields []payloadField) (visible []payloadField) {
	for i, field := range fields {
		isHidden := false
		for j, other := range fields {
			isOuter := len(other.index) < len(field.index)
			isRival := len(other.index) == len(field.index) && (other.isTagged || !field.isTagged)
			isHidden = isHidden || i != j && other.name == field.name && (isOuter || isRival)
		}

		if !isHidden {
			visible = append(visible, field)
		}
	}
	return visible
}
