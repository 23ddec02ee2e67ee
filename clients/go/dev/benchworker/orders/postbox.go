package main

import (
	"context"
	"strconv"
	"sync"

	"github.com/jackc/pgx/v5"

	"postbox"
	"postbox/postboxpgx"
)

func (o order) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: strconv.Itoa(o.ID)}
}

func (s *shop) handleEach(consumer *postbox.Consumer[pgx.Tx]) {
	postbox.Handle(consumer, func(ctx context.Context, tx pgx.Tx, placed order, _ *postbox.Message) error {
		return s.bill(ctx, tx, placed)
	})
}

func (s *shop) handleLists(consumer *postbox.Consumer[pgx.Tx]) {
	postbox.HandleBatch(consumer, func(ctx context.Context, tx pgx.Tx, orders []postbox.Received[order]) error {
		ids := make([]int, len(orders))
		for i, placed := range orders {
			ids[i] = placed.Event.ID
		}
		return s.billAll(ctx, tx, ids)
	})
}

// A batch of 0 selects the library's default.
func startPostbox(
	ctx context.Context, s *shop, batch int, register func(*postbox.Consumer[pgx.Tx]),
) (publish publisher, stop func()) {
	client := postbox.New(postboxpgx.Driver(s.pool), nil)
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup

	for n := range s.consumers {
		config := &postbox.ConsumerConfig{Concurrency: handlers, Batch: batch}
		consumer := client.NewConsumer("billing"+strconv.Itoa(n), config)
		register(consumer)
		running.Go(func() { check(consumer.Run(ctx)) })
	}

	publish = func(ctx context.Context, tx pgx.Tx, placed order) error {
		_, err := client.Publish(ctx, tx, postbox.EventOf(placed))
		return err
	}
	return publish, func() {
		cancel()
		running.Wait()
	}
}
