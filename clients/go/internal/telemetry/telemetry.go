// Package telemetry lets postboxotel observe every kind of handler, including one that takes a list and so refuses
// middleware. It is internal, so that it can change in any release.
package telemetry

import "context"

// Event is what an observer sees of an event.
type Event struct {
	ID      string
	Headers map[string]string
}

// Observer wraps each call of a handler. Its methods call next once, and return that error.
type Observer interface {
	ObserveEvent(ctx context.Context, event Event, next func(context.Context) error) error
	ObserveList(ctx context.Context, events []Event, next func(context.Context) error) error
}

// Attach adds the observer to a *postbox.Consumer. The package postbox sets it, and so needs to export no such method.
var Attach func(consumer any, observer Observer)
