package postbox

// This file registers and runs the handlers that have no transaction.

import (
	"context"
	"errors"
	"slices"
	"time"
)

var errUnconfirmed = Later(0, errors.New("the worker's heartbeats do not reach the database, so its lease may expire"))

// HandlerWithoutTransaction makes an external call for an event, and holds no connection meanwhile. It runs at least
// once and in order per aggregate, so pass message.ID as the call's idempotency key. An error or a panic uses one of
// the event's attempts, unless the error is [Later] or [PauseConsumer]. It is not called for an event that
// `postbox consumers rebuild` repeats.
//
// ctx is that of a [Handler], and also ends if another worker may have taken the event. The consumer's Batch must be 1.
type HandlerWithoutTransaction func(ctx context.Context, message *Message) error

// HandleWithoutTransaction is [Handle] for a [HandlerWithoutTransaction].
func HandleWithoutTransaction[Tx any, E Typed](
	c *Consumer[Tx], handler func(ctx context.Context, event E, message *Message) error,
) {
	at := routeOf[E]()
	c.HandleTypeWithoutTransaction(at.eventType, at.version, func(ctx context.Context, message *Message) error {
		event, err := PayloadOf[E](message)
		if err != nil {
			return err
		}
		return handler(ctx, event, message)
	})
}

// HandleTypeWithoutTransaction is [Consumer.HandleType] for a [HandlerWithoutTransaction].
func (c *Consumer[Tx]) HandleTypeWithoutTransaction(
	eventType string, schemaVersion int32, handler HandlerWithoutTransaction,
) {
	c.register(route{eventType, schemaVersion}, registration[Tx]{external: handler})
	c.hasExternal = true
}

// HandleOtherWithoutTransaction is [Consumer.HandleOther] for a [HandlerWithoutTransaction].
func (c *Consumer[Tx]) HandleOtherWithoutTransaction(handler HandlerWithoutTransaction) {
	c.registerFallback(registration[Tx]{external: handler})
	c.hasExternal = true
}

// UseWithoutTransaction adds middleware around the handlers without a transaction, which that of [Consumer.Use] does
// not wrap. The first one added is the outermost. The rules of [Middleware] apply. It panics as Use does.
func (c *Consumer[Tx]) UseWithoutTransaction(middleware ...func(HandlerWithoutTransaction) HandlerWithoutTransaction) {
	c.admitMiddleware(len(middleware))
	c.externalMiddleware = append(c.externalMiddleware, middleware...)
}

func (c *Consumer[Tx]) isExternal(message *Message) bool {
	if c.takesLists() {
		return c.hasExternal
	}
	return c.handlerOf(message).external != nil
}

// externalChain is chain for the handlers without a transaction. Unless the handler takes a list, there is one message.
func (c *Consumer[Tx]) externalChain() func(context.Context, []*Message) error {
	if c.takesLists() {
		return c.callExternalList
	}

	next := func(ctx context.Context, message *Message) error {
		if !c.isExternal(message) { // middleware can change the type
			return c.unhandled(message)
		}
		return c.handlerOf(message).external(ctx, message)
	}
	for _, middleware := range slices.Backward(c.externalMiddleware) {
		next = guardedExternal(middleware, next)
	}

	return func(ctx context.Context, messages []*Message) error {
		message := messages[0]
		return next(handlerContext(ctx, c.client.config.Propagator, message.Headers), message)
	}
}

// callExternal is apply for a handler without a transaction.
func (a *attempt[Tx]) callExternal() *ending {
	// The call for a repeat was made when the event first arrived.
	messages := slices.DeleteFunc(slices.Clone(a.lease.messages), a.lease.isRepeat)
	if len(messages) == 0 {
		return nil
	}
	if a.safeFor() <= 0 {
		return endingOf(errUnconfirmed)
	}

	ctx, cancel := a.newContext()
	isRunning, err := a.supervise(func() error { return a.externalHandler(ctx, messages) })
	if isRunning {
		cancel(err)
	}
	if err == nil {
		return nil
	}

	e := endingOf(err)
	if e.kind == kindError {
		e.kind = kindExternal
	}
	return e
}

// safeFor returns the time for which no other worker can take this worker's leases.
func (r *run[Tx]) safeFor() time.Duration { return time.Until(*r.safeUntil.Load()) }
