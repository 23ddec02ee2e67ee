package postbox

import (
	"context"
	"fmt"
	"testing"

	"postbox/internal/testkit/expect"
)

type placed struct{}

func (placed) EventMeta() Meta { return Meta{Type: "placed"} }

type paid struct{}

func (paid) EventMeta() Meta { return Meta{Type: "paid"} }

func ignoreList[E Typed](context.Context, any, []Received[E]) error { return nil }

// refusalOf returns the panic of registering all of these on one consumer, or "<nil>".
func refusalOf(registrations ...func(*Consumer[any])) (text string) {
	defer func() { text = fmt.Sprint(recover()) }()

	consumer := (&Client[any]{}).NewConsumer("search", nil)
	for _, register := range registrations {
		register(consumer)
	}
	return ""
}

func listOf[E Typed](types ...EventType) func(*Consumer[any]) {
	return func(c *Consumer[any]) { HandleBatch(c, ignoreList[E], types...) }
}

func TestAListHandlerIsItsConsumersOnlyHandler(t *testing.T) {
	ignore := func(context.Context, any, *Message) error { return nil }
	ignoreCall := func(context.Context, *Message) error { return nil }

	for _, other := range []func(*Consumer[any]){
		listOf[paid](),
		func(c *Consumer[any]) { c.HandleType("other", 1, ignore) },
		func(c *Consumer[any]) { c.HandleOther(ignore) },
		func(c *Consumer[any]) { c.HandleTypeWithoutTransaction("other", 1, ignoreCall) },
		func(c *Consumer[any]) { c.HandleOtherWithoutTransaction(ignoreCall) },
	} {
		expect.Contains(t, refusalOf(listOf[placed](), other), `the only handler of the consumer "search"`)
		expect.Contains(t, refusalOf(other, listOf[placed]()), `the only handler of the consumer "search"`)
	}
}

func TestAListHandlerRefusesMiddleware(t *testing.T) {
	for _, use := range []func(*Consumer[any]){
		func(c *Consumer[any]) { c.Use(func(next Handler[any]) Handler[any] { return next }) },
		func(c *Consumer[any]) {
			c.UseWithoutTransaction(func(next HandlerWithoutTransaction) HandlerWithoutTransaction { return next })
		},
	} {
		expect.Contains(t, refusalOf(listOf[placed](), use), "cannot have both middleware")
		expect.Contains(t, refusalOf(use, listOf[placed]()), "cannot have both middleware")
	}
}

func TestTheTypesOfAListMustFitItsElements(t *testing.T) {
	expect.Equal(t, refusalOf(listOf[placed](TypeOf[placed]())), "<nil>")
	expect.Equal(t, refusalOf(listOf[Typed](TypeOf[placed](), TypeOf[*paid](), TypeNamed("placed", 2))), "<nil>")

	expect.Contains(t, refusalOf(listOf[Typed]()), "postbox.Typed is an interface")
	expect.Contains(t, refusalOf(listOf[Typed](EventType{})), "an EventType is empty")
	expect.Contains(t, refusalOf(listOf[placed](TypeOf[paid]())), `cannot hold "paid" version 1`)
	expect.Contains(t, refusalOf(listOf[placed](TypeNamed("drawn", 1))), `cannot hold "drawn" version 1`)
	expect.Contains(t, refusalOf(listOf[Typed](TypeOf[paid](), TypeNamed("paid", 1))), "name each type and version once")
}
