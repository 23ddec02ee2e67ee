package postbox

import (
	"context"
	"fmt"
	"slices"
	"time"

	"postbox/internal/adapter"
)

// Handler applies an event in tx, which the worker commits if the handler returns nil. An error or a panic rolls tx
// back, and uses one of the event's attempts, unless the error is [Later], [PauseConsumer], a serialization failure or
// a deadlock.
//
// The worker notices a handler that ends tx, and tx stops working when the handler has ended. Wrap errors with %w, so
// that the worker recognises them. ctx has the event's trace and correlation id. It ends after the worker's timeout,
// after its shutdown timeout, or when tx is lost. [context.Cause] says which.
type Handler[Tx any] func(ctx context.Context, tx Tx, message *Message) error

// Middleware wraps each call of a handler, inside its transaction. It may replace the error of next, but cannot
// suppress it: the event fails even if the middleware returns nil. If the middleware returns nil without calling next,
// the event counts as applied.
//
// Call next at most once, with a context that is derived from the middleware's own, and wait for its result.
type Middleware[Tx any] func(next Handler[Tx]) Handler[Tx]

// Use adds middleware around all handlers that have a transaction. The first one added is the outermost. Use panics if
// the consumer's handler takes a list.
func (c *Consumer[Tx]) Use(middleware ...Middleware[Tx]) {
	c.admitMiddleware(len(middleware))
	c.middleware = append(c.middleware, middleware...)
}

func (c *Consumer[Tx]) admitMiddleware(count int) {
	if count == 0 {
		return
	}
	if c.takesLists() {
		panic(fmt.Sprintf(listWithMiddleware, c.consumer))
	}
	c.hasOwnMiddleware = true
}

// Handle registers the [Handler] for the event type and schema version of E. A payload that [PayloadOf] refuses fails
// without reaching the handler. Handle panics as [Consumer.HandleType] does.
func Handle[Tx any, E Typed](
	c *Consumer[Tx], handler func(ctx context.Context, tx Tx, event E, message *Message) error,
) {
	at := routeOf[E]()
	c.HandleType(at.eventType, at.version, func(ctx context.Context, tx Tx, message *Message) error {
		event, err := PayloadOf[E](message)
		if err != nil {
			return err
		}
		return handler(ctx, tx, event, message)
	})
}

// HandleType registers the handler for an event type and a schema version, with any payload. It panics if these already
// have a handler, or if the consumer's handler takes a list.
func (c *Consumer[Tx]) HandleType(eventType string, schemaVersion int32, handler Handler[Tx]) {
	c.register(route{eventType, schemaVersion}, registration[Tx]{transactional: handler})
	c.hasTransactional = true
}

// HandleOther registers the handler for all other event types, but not for an unknown version of a type that has a
// handler. Without it, the consumer ignores other types. HandleOther panics if it is called twice, or if the
// consumer's handler takes a list.
func (c *Consumer[Tx]) HandleOther(handler Handler[Tx]) {
	c.registerFallback(registration[Tx]{transactional: handler})
	c.hasTransactional = true
}

// registration has at most one of its fields.
type registration[Tx any] struct {
	transactional Handler[Tx]
	external      HandlerWithoutTransaction
	// decode makes an element for the consumer's listHandler.
	decode func(*Message) (Typed, error)
}

func (r registration[Tx]) isSet() bool {
	return r.transactional != nil || r.external != nil || r.decode != nil
}

func (c *Consumer[Tx]) register(at route, handler registration[Tx]) {
	if c.takesLists() {
		panic(fmt.Sprintf(listNotAlone, c.consumer))
	}
	if c.handlers[at].isSet() {
		const problem = "postbox: %q version %d already has a handler; hint: name each type and version once"
		panic(fmt.Sprintf(problem, at.eventType, at.version))
	}
	c.handlers[at] = handler
}

func (c *Consumer[Tx]) registerFallback(handler registration[Tx]) {
	if c.takesLists() {
		panic(fmt.Sprintf(listNotAlone, c.consumer))
	}
	if c.fallback.isSet() {
		panic("postbox: the consumer already has a handler for other events")
	}
	c.fallback = handler
}

// chain returns the function that takes an event through the middleware to its handler.
func (c *Consumer[Tx]) chain() Handler[Tx] {
	next := Handler[Tx](c.callHandler)
	for _, middleware := range slices.Backward(c.middleware) {
		next = guarded(middleware, next)
	}

	return func(ctx context.Context, tx Tx, message *Message) error {
		if !c.handlerOf(message).isSet() {
			return c.unhandled(message)
		}

		defer c.track(ctx)()
		return next(handlerContext(ctx, c.client.config.Propagator, message.Headers), tx, message)
	}
}

func (c *Consumer[Tx]) callHandler(ctx context.Context, tx Tx, message *Message) error {
	handler := c.handlerOf(message).transactional
	if handler == nil { // middleware can change the type
		return c.unhandled(message)
	}
	return handler(ctx, c.bind(ctx, tx), message)
}

// track tells a driver that is an [adapter.Tracker] that this goroutine runs a handler, until leave is called.
func (c *Consumer[Tx]) track(ctx context.Context) (leave func()) {
	tracker, ok := c.client.driver.(adapter.Tracker)
	if !ok {
		return func() {}
	}

	scope, _ := adapter.ScopeOf(ctx)
	return tracker.Enter(scope)
}

// bind gives tx the handler's context, if the driver's transactions carry one.
func (c *Consumer[Tx]) bind(ctx context.Context, tx Tx) Tx {
	if binder, ok := c.client.driver.(adapter.Binder[Tx]); ok {
		return binder.Bind(ctx, tx)
	}
	return tx
}

func (c *Consumer[Tx]) handlerOf(message *Message) registration[Tx] {
	handler := c.handlers[route{message.Type, message.SchemaVersion}]
	if handler.isSet() || c.handlesType(message.Type) {
		return handler
	}
	return c.fallback
}

func (c *Consumer[Tx]) unhandled(message *Message) error {
	return unhandledError{route{message.Type, message.SchemaVersion}}
}

func (c *Consumer[Tx]) handlesType(eventType string) bool {
	for at := range c.handlers {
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
// attempt. Only this event and the later ones of its aggregate wait, and the other events of a batch run alone. To make
// all events wait, return [PauseConsumer]. reason may be nil.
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
