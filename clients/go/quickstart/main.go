package main

import (
	"context"
	"log"
	"os"
	"strconv"

	"github.com/jackc/pgx/v5"

	"postbox"
	"postbox/postboxpgx"
)

type OrderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o OrderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: strconv.FormatInt(o.ID, 10)}
}

func main() {
	ctx := context.Background()
	pool := must(postboxpgx.NewPool(ctx, os.Getenv("DATABASE_URL")))
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	switch args := os.Args[1:]; {
	case len(args) == 3 && args[0] == "place":
		id := must(strconv.ParseInt(args[1], 10, 64))
		total := must(strconv.ParseInt(args[2], 10, 64))

		tx := must(pool.Begin(ctx)) // the order and its event commit together
		must(tx.Exec(ctx, "INSERT INTO orders (id, total) VALUES ($1, $2)", id, total))
		eventID := must(pb.Publish(ctx, tx, postbox.EventOf(OrderPlaced{ID: id, Total: total})))
		check(tx.Commit(ctx))
		log.Println("published", eventID)

	case len(args) == 1 && args[0] == "bill":
		consumer := pb.NewConsumer("billing", nil)
		postbox.Handle(consumer, bill)
		check(consumer.Run(ctx)) // returns after SIGTERM or Ctrl-C, once the running handlers have finished

	default:
		log.Fatal("usage: shop place ID TOTAL | shop bill")
	}
}

// Each event makes exactly one invoice.
func bill(ctx context.Context, tx pgx.Tx, order OrderPlaced, _ *postbox.Message) error {
	_, err := tx.Exec(ctx, "INSERT INTO invoices (order_id, total) VALUES ($1, $2)", order.ID, order.Total)
	return err
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
