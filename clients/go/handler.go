package postbox

import (
	"context"
	"fmt"
	"slices"
	"time"

	"postbox/internal/adapter"
)

// Handler applies an event in tx, which the worker commits if the handler returns nil. An error or a panic rolls tx
// back, and uses one of the event's attempts, unless the error is [Later], a serialization failure or a deadlock.
//
// The worker notices a handler that ends tx, and tx stops working when the handler has ended. Wrap errors with %w, so
// that the worker recognises them. ctx has the event's trace and correlation id. It ends after the worker's timeout,
// after its shutdown timeout, or when tx is lost. [context.Cause] says which.
type Handler[Tx any] func(ctx context.Context, tx Tx, message *Message) error

// Middleware wraps each call of a handler, inside its transaction. A result of nil counts as applied, even after the
// handler has failed, and then commits what the handler wrote before its error.
type Middleware[Tx any] func(next Handler[Tx]) Handler[Tx]

// Use adds middleware around all handlers that have a transaction. The first one added is the outermost.
func (w *Worker[Tx]) Use(middleware ...Middleware[Tx]) {
	w.middleware = append(w.middleware, middleware...)
}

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
	w.register(route{eventType, schemaVersion}, registration[Tx]{transactional: handler})
	w.hasTransactional = true
}

// HandleOther registers the handler for all other event types, but not for an unknown version of a type that has a
// handler. Without it, a [Consumer] ignores other types, and a worker fails them unless its consumer lists its types.
// HandleOther panics if it is called twice.
func (w *Worker[Tx]) HandleOther(handler Handler[Tx]) {
	w.registerFallback(registration[Tx]{transactional: handler})
	w.hasTransactional = true
}

// registration holds at most one handler.
type registration[Tx any] struct {
	transactional Handler[Tx]
	external      HandlerWithoutTransaction
}

func (r registration[Tx]) isSet() bool { return r.transactional != nil || r.external != nil }

func (w *Worker[Tx]) register(at route, handler registration[Tx]) {
	if w.handlers[at].isSet() {
		panic(fmt.Sprintf("postbox: %q version %d already has a handler", at.eventType, at.version))
	}
	w.handlers[at] = handler
}

func (w *Worker[Tx]) registerFallback(handler registration[Tx]) {
	if w.fallback.isSet() {
		panic("postbox: the worker already has a handler for other events")
	}
	w.fallback = handler
}

// chain returns the function that takes an event through the middleware to its handler.
func (w *Worker[Tx]) chain() Handler[Tx] {
	next := Handler[Tx](w.callHandler)
	for _, middleware := range slices.Backward(w.middleware) {
		next = middleware(next)
	}

	return func(ctx context.Context, tx Tx, message *Message) error {
		if !w.handlerOf(message).isSet() {
			return w.unhandled(message)
		}

		if tracker, ok := w.client.driver.(adapter.Tracker); ok {
			scope, _ := adapter.ScopeOf(ctx)
			defer tracker.Enter(scope)()
		}
		return next(handlerContext(ctx, w.client.config.Propagator, message.Headers), tx, message)
	}
}

func (w *Worker[Tx]) callHandler(ctx context.Context, tx Tx, message *Message) error {
	handler := w.handlerOf(message).transactional
	if handler == nil { // middleware can change the type
		return w.unhandled(message)
	}

	if binder, ok := w.client.driver.(adapter.Binder[Tx]); ok {
		tx = binder.Bind(ctx, tx)
	}
	return handler(ctx, tx, message)
}

func (w *Worker[Tx]) handlerOf(message *Message) registration[Tx] {
	handler := w.handlers[route{message.Type, message.SchemaVersion}]
	if handler.isSet() || w.handlesType(message.Type) {
		return handler
	}
	return w.fallback
}

func (w *Worker[Tx]) unhandled(message *Message) error {
	return unhandledError{route{message.Type, message.SchemaVersion}, w.declares}
}

func (w *Worker[Tx]) handlesType(eventType string) bool {
	for at := range w.handlers {
		if at.eventType == eventType {
			return true
		}
	}
	return false
}

// Permanent returns the error with which a handler makes its event dead at once, because no retry can succeed. reason
// may be nil.
func Permanent(reason error) error { return &PermanentError{reason: reason} }

// PermanentError is the result of [Permanent].
type PermanentError struct{ reason error }

// Error returns the reason's text.
func (e *PermanentError) Error() string {
	if e.reason == nil {
		return "the event can never be applied"
	}
	return e.reason.Error()
}

// Unwrap returns the reason.
func (e *PermanentError) Unwrap() error { return e.reason }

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
