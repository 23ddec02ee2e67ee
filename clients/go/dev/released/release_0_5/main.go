// A program written against what release 0.5.0 added (commit cefd6d5). Never edit this file. If it stops compiling or
// passing, a change has broken users' programs. clients/README.md describes its database.
package main

//lint:file-ignore SA1019 A deprecated name must keep working.

import (
	"context"
	"errors"
	"fmt"
	"os"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
)

const (
	deadline = 3 * time.Minute // long enough for a busy machine
	record   = "INSERT INTO effects (note) VALUES ($1)"
)

type OrderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o OrderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: fmt.Sprint(o.ID)}
}

type shop struct {
	pool *pgxpool.Pool
	pb   *postbox.Client[pgx.Tx]
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()

	config := must(pgxpool.ParseConfig(os.Getenv("DATABASE_URL")))
	config.ConnConfig.Tracer = postboxpgx.Tracer()
	pool := must(pgxpool.NewWithConfig(ctx, config))

	s := shop{pool: pool, pb: postbox.New(postboxpgx.Driver(pool), nil)}
	s.pb.SetStrict(true)

	s.relayInATest(ctx)
	s.declaredConsumer(ctx)
	s.strictWorker(ctx)

	notes := s.texts(ctx, "SELECT note FROM effects ORDER BY id")
	expect(notes, []string{"billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"})
}

// relayInATest has one worker's handler publish a delayed event for the other.
func (s shop) relayInATest(ctx context.Context) {
	scheduler := s.pb.NewWorker("shop", nil)
	postbox.Handle(scheduler, func(ctx context.Context, tx pgx.Tx, _ OrderPlaced, _ *postbox.Message) error {
		reminder := postbox.Event{Type: "order.reminded", AggregateType: "order", AggregateID: "7", Delay: time.Hour}
		_, err := s.pb.Publish(ctx, tx, reminder)
		return err
	})

	var calls []string
	mail := s.pb.NewWorker("mail", nil)
	mail.Declare(nil)
	mail.UseWithoutTransaction(func(next postbox.HandlerWithoutTransaction) postbox.HandlerWithoutTransaction {
		return func(ctx context.Context, m *postbox.Message) error {
			calls = append(calls, "middleware")
			return next(ctx, m)
		}
	})
	mail.HandleTypeWithoutTransaction("order.reminded", 1, func(_ context.Context, m *postbox.Message) error {
		calls = append(calls, "reminded "+m.AggregateID)
		return nil
	})

	tx := must(s.pool.Begin(ctx))
	relay := must(s.pb.NewTestRelay(ctx, tx, scheduler, mail))
	must(s.pb.Publish(ctx, tx, postbox.EventOf(OrderPlaced{ID: 7, Total: 10})))
	expect(drainedTypes(ctx, relay), []string{"order.placed"})

	check(relay.Advance(ctx, time.Hour))
	expect(drainedTypes(ctx, relay), []string{"order.reminded"})
	expect(calls, []string{"middleware", "reminded 7"})

	committed := must(s.pb.NewTestRelay(ctx, nil, scheduler))
	expect(drainedTypes(ctx, committed), nil)
	check(tx.Rollback(ctx))
}

// declaredConsumer gets three events. The first is dead after two attempts, the second is ignored, and the third is
// applied.
func (s shop) declaredConsumer(ctx context.Context) {
	running, stop := context.WithCancel(ctx)
	defer stop()

	deadBlocks := false
	worker := s.pb.NewWorker("mail", nil)
	worker.Declare(&postbox.RetryPolicy{
		AttemptsMax: 2,
		Backoff:     10 * time.Millisecond,
		BackoffMax:  time.Hour,
		DeadBlocks:  &deadBlocks,
	})

	var lastCall atomic.Value
	postbox.HandleWithoutTransaction(worker, func(_ context.Context, order OrderPlaced, m *postbox.Message) error {
		lastCall.Store(fmt.Sprintf("order %d, attempts %d", order.ID, m.Attempts))
		return errors.New("the mail server is down")
	})
	worker.HandleTypeWithoutTransaction("order.archived", 1, func(context.Context, *postbox.Message) error {
		stop()
		return nil
	})
	check(worker.RunUntilEmpty(ctx)) // declares the consumer before its events are published

	check(pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
		_, err := s.pb.PublishAll(postbox.WithCorrelationID(ctx, "req-1"), tx, []postbox.Event{
			postbox.EventOf(OrderPlaced{ID: 1, Total: 10}),
			{Type: "order.reminded", AggregateType: "order", AggregateID: "1"},
			{Type: "order.archived", AggregateType: "order", AggregateID: "1"},
		})
		return err
	}))
	check(worker.Run(running))

	const dead = `
		SELECT event_type
		FROM postbox.queue_event
		WHERE consumer = 'mail' AND state = 'dead'`
	expect(s.texts(ctx, dead), []string{"order.placed"})
	expect(lastCall.Load(), "order 1, attempts 1")
}

// strictWorker bills the same three events. The first attempt fails, because it writes beside its transaction.
func (s shop) strictWorker(ctx context.Context) {
	running, stop := context.WithCancel(ctx)
	defer stop()

	worker := s.pb.NewWorker("billing", nil)
	postbox.Handle(worker, func(ctx context.Context, tx pgx.Tx, order OrderPlaced, m *postbox.Message) error {
		if m.Attempts == 0 {
			_, err := s.pool.Exec(ctx, record, "refused")
			return err
		}

		_, err := tx.Exec(ctx, record, fmt.Sprintf("billed %d, attempts %d", order.Total, m.Attempts))
		return err
	})
	worker.HandleType("order.reminded", 1, func(ctx context.Context, _ pgx.Tx, m *postbox.Message) error {
		note := fmt.Sprintf("reminded for %s, attempts %d", postbox.CorrelationID(ctx), m.Attempts)
		_, err := s.pool.Exec(postbox.OutsideTransaction(ctx), record, note)
		return err
	})
	worker.HandleOtherWithoutTransaction(func(ctx context.Context, m *postbox.Message) error {
		_, err := s.pool.Exec(ctx, record, "skipped "+m.Type)
		stop()
		return err
	})

	check(worker.Run(running))
}

func (s shop) texts(ctx context.Context, query string) []string {
	return must(pgx.CollectRows(must(s.pool.Query(ctx, query)), pgx.RowTo[string]))
}

func drainedTypes(ctx context.Context, relay *postbox.TestRelay[pgx.Tx]) (types []string) {
	for _, message := range must(relay.Drain(ctx)) {
		types = append(types, message.Type)
	}
	return types
}

func expect[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("expected %#v, but got %#v", expected, actual))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
