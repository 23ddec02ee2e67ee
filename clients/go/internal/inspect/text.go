package inspect

// This file prints an error, or the value of a panic.

import (
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
)

// Text returns what the verb %v prints. If the value's methods fail, the text says so, and names its type.
func Text(value any) string { return printed("%v", value) }

// Details is [Text] for the verb %+v, with which an error that has a stack prints it.
func Details(err error) string { return printed("%+v", err) }

// Loggable returns err itself if a logger can print it and walk its causes. Otherwise it returns an error with the
// same [Text].
func Loggable(err error) error {
	t := treeOf(err)
	if t.isCyclic || t.hasPanicked || slices.ContainsFunc(t.errors, panicsInPrint) {
		return errors.New(Text(err))
	}
	return err
}

func panicsInPrint(err error) bool {
	if _, ok := plain(err); !ok {
		return true
	}

	formatter, isFormatter := err.(fmt.Formatter)
	if !isFormatter {
		return false
	}
	guard := &guardedFormatter{inner: formatter}
	fmt.Fprintf(io.Discard, "%+v", guard)
	return !guard.hasReturned
}

func printed(verb string, value any) string {
	err, _ := value.(error)
	t := treeOf(err)
	if t.isCyclic {
		// A message that includes its cause's would overflow the stack, from which Go cannot recover.
		return fmt.Sprintf("an error of type %T, whose causes form a cycle", value)
	}

	if formatter, ok := value.(fmt.Formatter); ok {
		guard := &guardedFormatter{inner: formatter}
		if text := fmt.Sprintf(verb, guard); guard.hasReturned {
			return text
		}
	}
	if text, ok := plain(value); ok {
		return text
	}

	// A wrapper fails together with its cause, so the innermost failure is the one to name.
	for _, cause := range slices.Backward(t.errors) {
		if _, ok := plain(cause); !ok {
			return unprintable("an error", cause)
		}
	}
	return unprintable("a value", value)
}

// plain calls the value's method itself, because fmt would hide a panic, and omit the type.
func plain(value any) (text string, ok bool) {
	ok = succeeds(func() {
		switch value := value.(type) {
		case error:
			text = value.Error()
		case fmt.Stringer:
			text = value.String()
		default:
			text = fmt.Sprint(value)
		}
	})
	return text, ok
}

func unprintable(noun string, value any) string {
	if v := reflect.ValueOf(value); v.Kind() == reflect.Pointer && v.IsNil() {
		return fmt.Sprintf("%s that is a nil pointer of type %T; hint: return a plain nil for a success", noun, value)
	}
	return fmt.Sprintf("%s of type %T, which panics when it is printed", noun, value)
}

type guardedFormatter struct {
	inner       fmt.Formatter
	hasReturned bool
}

func (g *guardedFormatter) Format(state fmt.State, verb rune) {
	g.hasReturned = succeeds(func() { g.inner.Format(state, verb) })
}
