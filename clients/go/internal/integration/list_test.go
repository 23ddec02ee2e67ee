package integration

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
)

func orderIDs(orders []postbox.Received[OrderPlaced]) (ids []int64) {
	for _, order := range orders {
		ids = append(ids, order.Event.ID)
	}
	return ids
}

func TestTheTestRelayGivesTheDueEventsInLists(t *testing.T) {
	pool, pb := Connect(t, nil)
	ctx := t.Context()
	tx := Begin(t, pool)

	var indexed [][]int64
	search := pb.NewConsumer("search", &postbox.ConsumerConfig{Batch: 50})
	postbox.HandleBatchWithoutTransaction(search, func(_ context.Context, orders []postbox.Received[OrderPlaced]) error {
		indexed = append(indexed, orderIDs(orders))
		return nil
	})

	var billed [][]int64
	failure := errors.New("it failed")
	billing := pb.NewConsumer("billing", &postbox.ConsumerConfig{Batch: 2})
	postbox.HandleBatch(billing, func(ctx context.Context, tx pgx.Tx, orders []postbox.Received[OrderPlaced]) error {
		billed = append(billed, orderIDs(orders))
		Must(pb.Publish(ctx, tx, postbox.Event{Type: "billed", AggregateType: "order"}))
		return failure
	})

	relay := Must(pb.NewTestRelay(ctx, tx, search, billing))
	delayed := postbox.EventOf(OrderPlaced{ID: 4})
	delayed.Delay = time.Hour
	Must(pb.PublishAll(ctx, tx, []postbox.Event{
		delayed,
		postbox.EventOf(OrderPlaced{ID: 1}),
		{Type: "other", AggregateType: "order"},
		postbox.EventOf(OrderPlaced{ID: 2}),
		postbox.EventOf(OrderPlaced{ID: 3}),
	}))
	Is(t, ErrorOf(relay.Drain(ctx)), failure)

	failure = nil
	Equal(t, len(Must(relay.Drain(ctx))), 6) // the four due events, and one from each list that has succeeded

	Check(relay.Advance(ctx, time.Hour))
	Must(relay.Drain(ctx))
	Equal(t, fmt.Sprint(indexed), "[[1 2 3] [4]]")
	Equal(t, fmt.Sprint(billed), "[[1 2] [1 2] [3] [4]]")
}

func TestDeliverGivesAListOfOne(t *testing.T) {
	pool, pb := Connect(t, nil)
	ctx := postbox.WithCorrelationID(t.Context(), "req-7")
	tx := Begin(t, pool)

	var calls []string
	consumer := pb.NewConsumer("search", nil)
	postbox.HandleBatch(consumer, func(ctx context.Context, _ pgx.Tx, events []postbox.Received[postbox.Typed]) error {
		Equal(t, len(events), 1)
		Equal(t, postbox.CorrelationID(ctx), "")
		calls = append(calls, fmt.Sprintf("%s %v", events[0].Message.Type, events[0].Event))
		return nil
	}, postbox.TypeOf[OrderPlaced](), postbox.TypeNamed("cart.drawn", 1))

	Check(consumer.Deliver(ctx, tx, postbox.EventOf(OrderPlaced{ID: 1, Total: 10})))
	Check(consumer.Deliver(ctx, tx, postbox.Event{Type: "cart.drawn", AggregateType: "cart"}))
	Check(consumer.Deliver(ctx, tx, postbox.Event{Type: "other", AggregateType: "cart"}))
	Is(t, consumer.Deliver(ctx, tx, Marked()), postbox.ErrBadMessage)

	unknown := postbox.Event{Type: "cart.drawn", AggregateType: "cart", SchemaVersion: 2}
	Contains(t, fmt.Sprint(consumer.Deliver(ctx, tx, unknown)), "no handler")
	Equal(t, fmt.Sprint(calls), "[order.placed {1 10} cart.drawn <nil>]")
}

func TestAListHandlerCannotWriteBesideItsTransaction(t *testing.T) {
	pool, pb := Connect(t, nil)

	consumer := pb.NewConsumer("billing", nil)
	postbox.HandleBatch(consumer, func(ctx context.Context, _ pgx.Tx, _ []postbox.Received[OrderPlaced]) error {
		_, _ = pool.Exec(ctx, "DELETE FROM postbox.outbox WHERE false")
		return nil
	})

	err := consumer.Deliver(t.Context(), Begin(t, pool), postbox.EventOf(OrderPlaced{}))
	Contains(t, fmt.Sprint(err), "writes beside its transaction")
}
