package postbox

// This file keeps middleware from committing the writes of a handler that has failed, or of two calls of a handler.

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
)

var (
	errNextTwice = errors.New("postbox: a middleware called next twice; " +
		"hint: return the error of the first call, and the consumer retries the event")
	errNextUnfinished = errors.New("postbox: a middleware returned before its handler; " +
		"hint: wait for next, and return its error")
	errNextPanicked = errors.New("postbox: the handler panicked, but a middleware returned nil; " +
		"hint: return an error after recover")
	errNextContext = errors.New("postbox: a middleware called next with a context that is not derived from its own; " +
		"hint: pass ctx, or context.WithoutCancel(ctx)")
)

// guarded returns the middleware around next. The middleware may skip next or replace its error, but cannot make a
// failed call succeed.
func guarded[Tx any](middleware Middleware[Tx], next Handler[Tx]) Handler[Tx] {
	guard := &middlewareGuard{}
	wrapped := middleware(func(ctx context.Context, tx Tx, message *Message) error {
		return guard.callNext(ctx, func() error { return next(ctx, tx, message) })
	})

	return func(ctx context.Context, tx Tx, message *Message) error {
		return guard.callMiddleware(ctx, func(ctx context.Context) error { return wrapped(ctx, tx, message) })
	}
}

// guardedExternal is guarded for the handlers without a transaction.
func guardedExternal(
	middleware func(HandlerWithoutTransaction) HandlerWithoutTransaction, next HandlerWithoutTransaction,
) HandlerWithoutTransaction {
	guard := &middlewareGuard{}
	wrapped := middleware(func(ctx context.Context, message *Message) error {
		return guard.callNext(ctx, func() error { return next(ctx, message) })
	})

	return func(ctx context.Context, message *Message) error {
		return guard.callMiddleware(ctx, func(ctx context.Context) error { return wrapped(ctx, message) })
	}
}

// middlewareGuard watches one middleware. All events share that middleware's next, so each event's nextCall travels in
// its context, with the guard as the key.
type middlewareGuard struct {
	// strayCalls counts the calls of next whose context had no nextCall.
	strayCalls atomic.Uint64
}

// nextCall is the call of next for one event. A middleware may make that call on another goroutine.
type nextCall struct {
	hasStarted atomic.Bool
	// result is nil until next has ended.
	result atomic.Pointer[error]
}

func (g *middlewareGuard) callMiddleware(ctx context.Context, middleware func(context.Context) error) error {
	call := &nextCall{}
	strayCallsBefore := g.strayCalls.Load()

	if err := middleware(context.WithValue(ctx, g, call)); err != nil {
		return err
	}

	switch result := call.result.Load(); {
	case result != nil:
		return *result
	case call.hasStarted.Load():
		return errNextUnfinished
	case g.strayCalls.Load() != strayCallsBefore: // the refused call may have been for this event
		return errNextContext
	default: // the middleware has skipped the handler
		return nil
	}
}

func (g *middlewareGuard) callNext(ctx context.Context, next func() error) error {
	call, isKnown := ctx.Value(g).(*nextCall)
	if !isKnown {
		g.strayCalls.Add(1)
		return errNextContext
	}
	if call.hasStarted.Swap(true) {
		return call.refuseRepeat()
	}

	result := errNextPanicked // stays if next does not return
	defer call.result.Store(&result)

	result = next()
	return result
}

// refuseRepeat keeps the first call's error as a cause, because that error decides the event's outcome.
func (c *nextCall) refuseRepeat() error {
	if result := c.result.Load(); result != nil && *result != nil {
		return fmt.Errorf("%w; %w", *result, errNextTwice)
	}
	return errNextTwice
}
