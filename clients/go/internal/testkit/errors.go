package testkit

import (
	"errors"
	"fmt"

	"postbox"
)

type fieldError struct{ cause error }

func (e *fieldError) Error() string    { return e.cause.Error() }
func (e *fieldError) Unwrap() error    { return e.cause }
func (e *fieldError) SQLState() string { return e.cause.Error() }

// panicsWithItself defeats the package fmt, which recovers only once.
type panicsWithItself struct{}

func (e panicsWithItself) Error() string { panic(e) }

// onlyPrints has no working method but Error.
type onlyPrints struct{}

func (onlyPrints) Error() string            { return "out of stock" }
func (onlyPrints) Unwrap() error            { panic("no cause") }
func (onlyPrints) Is(error) bool            { panic("no comparison") }
func (onlyPrints) As(any) bool              { panic("no conversion") }
func (onlyPrints) SQLState() string         { panic("no code") }
func (e onlyPrints) Format(fmt.State, rune) { panic(e) }

type forkedCycle struct{}

func (forkedCycle) Error() string     { return "out of stock" }
func (e forkedCycle) Unwrap() []error { return []error{e, e} }

// BrokenError is an error whose own methods fail, and a part of the text that must stand for it.
type BrokenError struct {
	Name string
	Err  error
	Text string
}

// BrokenErrors returns one error for each way in which inspecting or printing it can fail.
func BrokenErrors() []BrokenError {
	var nilPointer *fieldError
	cycle := &fieldError{}
	cycle.cause = cycle

	return []BrokenError{
		{"a nil pointer", nilPointer, "nil pointer of type *testkit.fieldError"},
		{"a wrapped nil pointer", fmt.Errorf("out of stock: %w", nilPointer), "out of stock"},
		{"a permanent nil pointer", postbox.Permanent(nilPointer), "nil pointer of type *testkit.fieldError"},
		{"a nil LaterError", (*postbox.LaterError)(nil), "nil pointer of type *postbox.LaterError"},
		{"Error panics", panicsWithItself{}, "type testkit.panicsWithItself"},
		{"a joined Error panics", errors.Join(errors.New("a"), panicsWithItself{}), "type testkit.panicsWithItself"},
		{"the other methods panic", onlyPrints{}, "out of stock"},
		{"a cycle", cycle, "type *testkit.fieldError, whose causes form a cycle"},
		{"a forked cycle", forkedCycle{}, "type testkit.forkedCycle, whose causes form a cycle"},
	}
}
