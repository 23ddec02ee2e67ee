package postbox

// This file puts postboxotel's observer around a consumer's handlers.

import (
	"context"
	"slices"

	"postbox/internal/telemetry"
)

func init() {
	telemetry.Attach = func(consumer any, observer telemetry.Observer) {
		consumer.(interface{ attach(telemetry.Observer) }).attach(observer)
	}
}

// attach gives the observer the next place among the middleware.
func (c *Consumer[Tx]) attach(observer telemetry.Observer) {
	c.observers = append(c.observers, observer)

	c.middleware = append(c.middleware, func(next Handler[Tx]) Handler[Tx] {
		return func(ctx context.Context, tx Tx, message *Message) error {
			call := func(ctx context.Context) error { return next(ctx, tx, message) }
			return observer.ObserveEvent(ctx, observed(message), call)
		}
	})

	c.externalMiddleware = append(c.externalMiddleware, func(next HandlerWithoutTransaction) HandlerWithoutTransaction {
		return func(ctx context.Context, message *Message) error {
			call := func(ctx context.Context) error { return next(ctx, message) }
			return observer.ObserveEvent(ctx, observed(message), call)
		}
	})
}

// observeList makes the call for a list within all observers.
func (c *Consumer[Tx]) observeList(ctx context.Context, list []Received[Typed], call func(context.Context) error) error {
	if len(c.observers) == 0 {
		return call(ctx)
	}

	events := make([]telemetry.Event, len(list))
	for i, element := range list {
		events[i] = observed(element.Message)
	}

	for _, observer := range slices.Backward(c.observers) {
		next := call
		call = func(ctx context.Context) error { return observer.ObserveList(ctx, events, next) }
	}
	return call(ctx)
}

func observed(message *Message) telemetry.Event {
	return telemetry.Event{ID: message.ID, Headers: message.Headers}
}
