package postbox

import (
	"context"
	"fmt"
	"runtime/debug"
	"time"
)

// Handler applies an event in tx, which the worker commits if the handler returns nil. An error or a panic rolls tx
// back, and uses one of the event's attempts, unless the error is [Later], a serialization failure or a deadlock.
//
// The handler must not commit or roll back tx. It must return the errors of its statements, wrapped with %w if at all.
// ctx has the event's trace and correlation id, and does not end when the worker stops.
type Handler[Tx any] func(ctx context.Context, tx Tx, message *Message) error

// Handle registers the [Handler] for the event type and schema version of E. A payload that [PayloadOf] refuses fails
// without reaching the handler. Handle panics as [Worker.HandleType] does.
func Handle[Tx any, E Typed](w *Worker[Tx], handler func(ctx context.Context, tx Tx, event E, message *Message) error) {
	at := routeOf[E]()
	w.HandleType(at.eventType, at.version, func(ctx context.Context, tx Tx, message *Message) error {
		event, err := PayloadOf[E](message)
		if err != nil {
			return err
		}
		return handler(ctx, tx, event, message)
	})
}

// HandleType registers the handler for an event type and a schema version, with any payload. It panics if these already
// have a handler.
func (w *Worker[Tx]) HandleType(eventType string, schemaVersion int32, handler Handler[Tx]) {
	at := route{eventType, schemaVersion}
	if w.handlers[at] != nil {
		panic(fmt.Sprintf("postbox: %q version %d already has a handler", eventType, schemaVersion))
	}
	w.handlers[at] = handler
}

// HandleOther registers the handler for all other event types. Without it, such an event fails and becomes dead. An
// unknown version of a type that has a handler always fails. HandleOther panics if it is called twice.
func (w *Worker[Tx]) HandleOther(handler Handler[Tx]) {
	if w.fallback != nil {
		panic("postbox: the worker already has a handler for other events")
	}
	w.fallback = handler
}

func (w *Worker[Tx]) dispatch(ctx context.Context, tx Tx, message *Message) error {
	handler := w.handlers[route{message.Type, message.SchemaVersion}]
	if handler == nil && !w.handlesType(message.Type) {
		handler = w.fallback
	}
	if handler == nil {
		const problem = "postbox: no handler for %q version %d; hint: register one, and retry the event"
		return fmt.Errorf(problem, message.Type, message.SchemaVersion)
	}
	return handler(handlerContext(ctx, w.client.config.Propagator, message.Headers), tx, message)
}

func (w *Worker[Tx]) handlesType(eventType string) bool {
	for at := range w.handlers {
		if at.eventType == eventType {
			return true
		}
	}
	return false
}

// dispatchSafely turns a panic into an error.
func (w *Worker[Tx]) dispatchSafely(ctx context.Context, tx Tx, message *Message) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("the handler panicked: %v\n%s", value, debug.Stack())
		}
	}()
	return w.dispatch(ctx, tx, message)
}

// Later returns the error with which a handler asks to get its event again after delay, at most 30 days. That uses no
// attempt. Return it for an outage of something that the handler calls. It delays all events of a batch. reason may be
// nil.
func Later(delay time.Duration, reason error) error {
	return &LaterError{Delay: delay, Err: reason}
}

// LaterError is the result of [Later].
type LaterError struct {
	// Delay is the time until the event is due again.
	Delay time.Duration
	// Err is the reason, or nil.
	Err error
}

// Error returns the reason's text.
func (e *LaterError) Error() string {
	if e.Err == nil {
		return "try again in " + e.Delay.String()
	}
	return e.Err.Error()
}

// Unwrap returns the reason.
func (e *LaterError) Unwrap() error { return e.Err }
