package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
)

type OrderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o OrderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: fmt.Sprint(o.ID)}
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	pool := must(pgxpool.New(ctx, os.Getenv("DATABASE_URL")))
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	if os.Args[1] == "place" { // the order and its event commit together
		order := OrderPlaced{must(strconv.ParseInt(os.Args[2], 10, 64)), must(strconv.ParseInt(os.Args[3], 10, 64))}
		tx := must(pool.Begin(ctx))
		must(tx.Exec(ctx, "INSERT INTO orders (id, total) VALUES ($1, $2)", order.ID, order.Total))
		id := must(pb.Publish(ctx, tx, postbox.EventOf(order)))
		log.Println("published", must(id, tx.Commit(ctx)))
		return
	}

	worker := pb.NewWorker("billing", nil) // each event makes exactly one invoice
	worker.SetTimeout(60 * time.Second)
	postbox.Handle(worker, func(ctx context.Context, tx pgx.Tx, order OrderPlaced, _ *postbox.Message) error {
		_, err := tx.Exec(ctx, "INSERT INTO invoices (order_id, total) VALUES ($1, $2)", order.ID, order.Total)
		return err
	})
	if err := worker.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
