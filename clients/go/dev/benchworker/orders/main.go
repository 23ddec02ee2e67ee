// This program runs one contender of `cargo x bench orders`. It places orders in the database DATABASE_URL, and bills
// each of them. It prints "begin" after its warm-up, whose orders have negative ids, and "end" after the last invoice.
//
// Usage: orders MODE RATE ORDERS BYTES CONSUMERS. With the rate 0, it places the orders as fast as it can. Each
// consumer bills every order.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox/postboxpgx"
)

const (
	writers      = 8
	handlers     = 16
	batch        = 16
	warmUpOrders = 400
	patience     = time.Minute
)

type order struct {
	ID   int    `json:"id"`
	Note string `json:"note"`
}

// A publisher has the order billed if its transaction commits.
type publisher func(ctx context.Context, tx pgx.Tx, placed order) error

type shop struct {
	pool      *pgxpool.Pool
	note      string
	consumers int
	publish   publisher
	billed    chan struct{}
}

func main() {
	ctx := context.Background()
	rate := must(strconv.Atoi(os.Args[2]))
	orders := must(strconv.Atoi(os.Args[3]))
	size := must(strconv.Atoi(os.Args[4]))
	consumers := must(strconv.Atoi(os.Args[5]))

	config := must(pgxpool.ParseConfig(os.Getenv("DATABASE_URL")))
	config.MaxConns = int32(writers + handlers + 4*consumers)
	s := &shop{
		pool:      must(postboxpgx.NewPoolWithConfig(ctx, config)),
		note:      strings.Repeat("x", size),
		billed:    make(chan struct{}, (warmUpOrders+orders)*consumers),
		consumers: consumers,
	}

	stop := func() {}
	switch mode := os.Args[1]; mode {
	case "postbox":
		s.publish, stop = startPostbox(ctx, s, 1, s.handleEach)
	case "postbox-batch":
		s.publish, stop = startPostbox(ctx, s, batch, s.handleEach)
	case "postbox-list":
		s.publish, stop = startPostbox(ctx, s, 0, s.handleLists)
	case "river":
		s.publish, stop = startRiver(ctx, s, 0)
	case "river-5ms":
		s.publish, stop = startRiver(ctx, s, 5*time.Millisecond)
	case "no-queue":
	default:
		log.Fatalf("unknown mode %q", mode)
	}

	s.run(ctx, -warmUpOrders, warmUpOrders, 0)
	fmt.Println("begin")
	s.run(ctx, 0, orders, rate)
	fmt.Println("end")
	stop()
}

// run places the orders on a fixed schedule, and waits for their invoices.
func (s *shop) run(ctx context.Context, first, count, rate int) {
	begin := time.Now()
	var running sync.WaitGroup
	for writer := range writers {
		running.Go(func() {
			for n := writer; n < count; n += writers {
				if rate > 0 {
					time.Sleep(time.Until(begin.Add(time.Duration(n) * time.Second / time.Duration(rate))))
				}
				s.place(ctx, order{ID: first + n, Note: s.note})
			}
		})
	}
	running.Wait()

	for range count * s.consumers {
		select {
		case <-s.billed:
		case <-time.After(patience):
			log.Fatal("an order was not billed")
		}
	}
}

func (s *shop) place(ctx context.Context, placed order) {
	tx := must(s.pool.Begin(ctx))
	must(tx.Exec(ctx, "INSERT INTO orders (id) VALUES ($1)", placed.ID))
	if s.publish != nil {
		check(s.publish(ctx, tx, placed))
	}
	check(tx.Commit(ctx))

	if s.publish == nil {
		for range s.consumers {
			check(pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error { return s.bill(ctx, tx, placed) }))
		}
	}
}

func (s *shop) bill(ctx context.Context, tx pgx.Tx, placed order) error {
	_, err := tx.Exec(ctx, "INSERT INTO invoices (order_id) VALUES ($1)", placed.ID)
	s.billed <- struct{}{}
	return err
}

func (s *shop) billAll(ctx context.Context, tx pgx.Tx, orderIDs []int) error {
	_, err := tx.Exec(ctx, "INSERT INTO invoices (order_id) SELECT unnest($1::bigint[])", orderIDs)
	for range orderIDs {
		s.billed <- struct{}{}
	}
	return err
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
