package postbox

// This file registers and calls a handler that takes a list of events.

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
)

const (
	listNotAlone = "postbox: a handler that takes a list must be the only handler of the consumer %q; " +
		"hint: name all types in one call of HandleBatch, or give the other handler a consumer of its own"
	listWithMiddleware = "postbox: the consumer %q cannot have both middleware and a handler that takes a list, " +
		"because middleware wraps the call for one event; hint: move the middleware's work into the handler"
)

// Received is an element of the list that [HandleBatch] gives to a handler.
type Received[E Typed] struct {
	// Event is the decoded payload. It is nil for a type that [TypeNamed] has named.
	Event E
	// Message is the event as the consumer has received it.
	Message *Message
}

// EventType names an event type and a schema version for [HandleBatch]. Make one with [TypeOf] or [TypeNamed].
type EventType struct {
	at route
	// goType is the type of [Received.Event], and decode returns its value.
	goType reflect.Type
	decode func(*Message) (Typed, error)
}

// TypeOf names the event type and schema version of E. [PayloadOf] decodes the payloads.
func TypeOf[E Typed]() EventType {
	goType := reflect.TypeFor[E]()
	if goType.Kind() == reflect.Interface {
		const problem = "postbox: %v is an interface, so it names no event type; " +
			"hint: pass postbox.TypeOf or postbox.TypeNamed to HandleBatch for each type of the list"
		panic(fmt.Sprintf(problem, goType))
	}

	decode := func(message *Message) (Typed, error) { return PayloadOf[E](message) }
	return EventType{routeOf[E](), goType, decode}
}

// TypeNamed names an event type and a schema version, with any payload.
func TypeNamed(eventType string, schemaVersion int32) EventType {
	decode := func(*Message) (Typed, error) { return nil, nil }
	return EventType{route{eventType, schemaVersion}, reflect.TypeFor[Typed](), decode}
}

// HandleBatch registers a handler that takes the events that are ready as one list, with each aggregate's events in
// order. A list has at least one event, and at most [ConsumerConfig.Batch], which is then 100 by default. The rules of
// [Handler] apply, except that ctx has neither the trace nor the correlation id of any event.
//
// Without types, the handler gets the event type and schema version of E. For several types, name each of them, let E be
// [Typed], and use a type switch:
//
//	postbox.HandleBatch(billing, bill)
//	postbox.HandleBatch(search, index, postbox.TypeOf[OrderPlaced](), postbox.TypeNamed("cart.drawn", 1))
//
// If the handler fails, or a payload does not fit its type, each event comes again in a list of its own. Only a failure
// of such a list uses an attempt. [Later] delays all events of the list.
//
// HandleBatch panics if the consumer has another handler or middleware, if a type is named twice, or if E cannot hold
// one of the types.
func HandleBatch[Tx any, E Typed](
	c *Consumer[Tx], handler func(ctx context.Context, tx Tx, events []Received[E]) error, types ...EventType,
) {
	registerList(c, handler, types)
	c.hasTransactional = true
}

// HandleBatchWithoutTransaction is [HandleBatch] for an idempotent bulk call. After a failure or a crash, the calls for
// the whole list are repeated, including those that had succeeded. The rules of [HandlerWithoutTransaction] apply to the
// list as a whole, and the consumer's Batch can be above 1.
func HandleBatchWithoutTransaction[Tx any, E Typed](
	c *Consumer[Tx], handler func(ctx context.Context, events []Received[E]) error, types ...EventType,
) {
	registerList(c, func(ctx context.Context, _ Tx, events []Received[E]) error { return handler(ctx, events) }, types)
	c.hasExternal = true
}

func registerList[Tx any, E Typed](
	c *Consumer[Tx], handler func(context.Context, Tx, []Received[E]) error, types []EventType,
) {
	if len(c.handlers) > 0 || c.fallback.isSet() {
		panic(fmt.Sprintf(listNotAlone, c.consumer))
	}
	if c.hasOwnMiddleware {
		panic(fmt.Sprintf(listWithMiddleware, c.consumer))
	}

	if len(types) == 0 {
		types = []EventType{TypeOf[E]()}
	}
	for _, eventType := range types {
		eventType.checkFits(reflect.TypeFor[E]())
		c.register(eventType.at, registration[Tx]{decode: eventType.decode})
	}

	c.listHandler = func(ctx context.Context, tx Tx, list []Received[Typed]) error {
		events := make([]Received[E], len(list))
		for i, element := range list {
			events[i].Event, _ = element.Event.(E) // only the nil of TypeNamed is no E
			events[i].Message = element.Message
		}
		return handler(ctx, tx, events)
	}
}

func (t EventType) checkFits(element reflect.Type) {
	if t.goType == nil {
		panic("postbox: an EventType is empty; hint: make it with postbox.TypeOf or postbox.TypeNamed")
	}

	if !t.goType.AssignableTo(element) {
		const problem = "postbox: a list of %v cannot hold %q version %d; " +
			"hint: let the handler take []postbox.Received[postbox.Typed]"
		panic(fmt.Sprintf(problem, element, t.at.eventType, t.at.version))
	}
}

func (c *Consumer[Tx]) takesLists() bool { return c.listHandler != nil }

// batch returns the most events in one lease.
func (c *Consumer[Tx]) batch() int {
	if c.takesLists() {
		return cmp.Or(c.config.Batch, listBatchDefault)
	}
	return cmp.Or(c.config.Batch, 1)
}

func (c *Consumer[Tx]) decodeList(messages []*Message) ([]Received[Typed], error) {
	list := make([]Received[Typed], len(messages))

	for i, message := range messages {
		decode := c.handlerOf(message).decode
		if decode == nil {
			return nil, c.unhandled(message)
		}

		event, err := decode(message)
		if err != nil {
			return nil, err
		}
		list[i] = Received[Typed]{event, message}
	}
	return list, nil
}

// callList is chain for a handler that takes a list.
func (c *Consumer[Tx]) callList(ctx context.Context, tx Tx, list []Received[Typed]) error {
	defer c.track(ctx)()

	return c.observeList(listContext(ctx), list, func(ctx context.Context) error {
		return c.listHandler(ctx, c.bind(ctx, tx), list)
	})
}

// callExternalList is callList for a handler without a transaction.
func (c *Consumer[Tx]) callExternalList(ctx context.Context, messages []*Message) error {
	list, err := c.decodeList(messages)
	if err != nil {
		return err
	}

	var none Tx
	return c.observeList(listContext(ctx), list, func(ctx context.Context) error { return c.listHandler(ctx, none, list) })
}

// listContext has no event's trace or correlation id.
func listContext(ctx context.Context) context.Context { return handlerContext(ctx, nil, nil) }
