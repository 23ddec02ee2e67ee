// This program runs one contender of `cargo x bench workers`, and prints its rate in events per second, and the
// process's CPU time for each event in microseconds.
//
// Usage: benchworker MODE URL EVENTS BYTES
package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
)

const handlers = 16

// The mode postbox-slow-calls runs many slow handlers on few connections.
const (
	slowHandlers    = 200
	slowConnections = 2
	slowCall        = time.Second
)

// order is the payload of every contender's events.
type order struct {
	Text string `json:"text"`
}

func (order) EventMeta() postbox.Meta { return postbox.Meta{Type: "order"} }

// randomOrder has size hexadecimal digits, which compress badly.
func randomOrder(size int) order {
	random := make([]byte, size/2+1)
	rand.Read(random)
	return order{Text: hex.EncodeToString(random)[:size]}
}

func main() {
	ctx := context.Background()
	mode := os.Args[1]
	events := must(strconv.ParseInt(os.Args[3], 10, 64))
	size := must(strconv.Atoi(os.Args[4]))

	effects := &effects{expected: events, spent: make(chan cost, 1)}
	concurrency := handlers
	config := must(pgxpool.ParseConfig(os.Args[2]))
	config.MaxConns = handlers + 4

	if mode == "postbox-slow-calls" {
		effects.delay = slowCall
		concurrency = slowHandlers
		config.MaxConns = slowConnections
	}
	pool := must(postboxpgx.NewPoolWithConfig(ctx, config))

	var stop func()
	switch mode {
	case "postbox":
		consumer := newConsumer(pool, concurrency)
		postbox.Handle(consumer, func(ctx context.Context, tx pgx.Tx, _ order, message *postbox.Message) error {
			return effects.write(ctx, tx, message.ID)
		})
		stop = startPostbox(ctx, consumer)
	case "postbox-list":
		consumer := newConsumer(pool, concurrency)
		postbox.HandleBatch(consumer, func(ctx context.Context, tx pgx.Tx, orders []postbox.Received[order]) error {
			ids := make([]string, len(orders))
			for i, received := range orders {
				ids[i] = received.Message.ID
			}
			return effects.writeAll(ctx, tx, ids)
		})
		stop = startPostbox(ctx, consumer)
	case "postbox-without-transaction", "postbox-slow-calls":
		consumer := newConsumer(pool, concurrency)
		postbox.HandleWithoutTransaction(consumer, func(ctx context.Context, _ order, message *postbox.Message) error {
			return effects.write(ctx, pool, message.ID)
		})
		stop = startPostbox(ctx, consumer)
	case "river", "river-transactional":
		stop = startRiver(ctx, &riverWorker{pool: pool, effects: effects, isTransactional: mode != "river"}, size)
	case "bare":
		stop = startBare(ctx, pool, effects, size)
	default:
		log.Fatalf("unknown mode %q", mode)
	}
	spent := <-effects.spent
	stop()

	var rows, distinct int64
	check(pool.QueryRow(ctx, "SELECT count(*), count(DISTINCT event) FROM effect").Scan(&rows, &distinct))
	if rows != events || distinct != events {
		log.Fatalf("%d of %d events had %d effects", distinct, events, rows)
	}

	rate := float64(events) / spent.elapsed.Seconds()
	cpuMicros := float64(spent.cpu.Microseconds()) / float64(events)
	fmt.Printf("{\"rate\": %.0f, \"cpu_us\": %.1f}\n", rate, cpuMicros)
}

func newConsumer(pool *pgxpool.Pool, concurrency int) *postbox.Consumer[pgx.Tx] {
	client := postbox.New(postboxpgx.Driver(pool), nil)
	return client.NewConsumer("billing", &postbox.ConsumerConfig{Concurrency: concurrency})
}

func startPostbox(ctx context.Context, consumer *postbox.Consumer[pgx.Tx]) (stop func()) {
	ended := make(chan struct{})
	go func() {
		check(consumer.RunUntilEmpty(ctx))
		close(ended)
	}()
	return func() { <-ended }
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
