package integration

// These tests cover the connections that handlers hold, and the retries that they get.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

func TestWorkersOfOnePoolLeaveAConnectionForReads(t *testing.T) {
	pool := tracedPool(t, 4)
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	first, firstLog := Logged(postboxpgx.Driver(pool), false)
	second, secondLog := Logged(postboxpgx.Driver(pool), false)
	isCrowded := func() bool { return strings.Contains(fmt.Sprint(firstLog, secondLog), "the pool is too small") }

	var applied atomic.Int32
	var workers sync.WaitGroup
	for _, pb := range []*postbox.Client[pgx.Tx]{first, second} {
		worker := pb.NewWorker(Enqueue(t, pool, "a", "b", "c"), &postbox.WorkerConfig{Concurrency: 2})
		worker.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error {
			for !isCrowded() && ctx.Err() == nil {
				time.Sleep(10 * time.Millisecond)
			}

			Must(pool.Exec(ctx, "SELECT 1"))
			applied.Add(1)
			return nil
		})
		workers.Go(func() { Check(worker.RunUntilEmpty(ctx)) })
	}

	workers.Wait()
	Equal(t, applied.Load(), 6)
}

func TestRepeatedConflictsAreLogged(t *testing.T) {
	pool, _ := Connect(t, nil)
	pb, log := Logged(postboxpgx.Driver(pool), false)
	worker := pb.NewWorker(Enqueue(t, pool, "a"), nil)
	Must(pool.Exec(t.Context(), "UPDATE postbox.queue SET conflicts = 48 WHERE consumer = $1", worker.Consumer()))

	calls := 0
	worker.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error {
		if calls++; calls > 2 {
			return nil
		}
		return &pgconn.PgError{Code: "40001"}
	})

	Check(worker.RunUntilEmpty(t.Context()))
	Equal(t, calls, 3)
	Equal(t, strings.Count(log.String(), "the handler failed"), 1)
	Contains(t, log.String(), "50 conflicts")
}

func TestAHandlerWithoutATransactionHasItsOwnMiddlewareAndNoFreeRetries(t *testing.T) {
	pool, pb := Connect(t, Quiet)
	worker := pb.NewWorker(Register(t.Context(), pool), nil)
	Receive(t.Context(), pool, worker.Consumer(), "order.placed", "application/json", `{"id": 1, "total": 10}`)

	var calls []any
	worker.Use(func(postbox.Handler[pgx.Tx]) postbox.Handler[pgx.Tx] {
		return func(context.Context, pgx.Tx, *postbox.Message) error { return errors.New("it has no transaction") }
	})
	worker.UseWithoutTransaction(func(next postbox.HandlerWithoutTransaction) postbox.HandlerWithoutTransaction {
		return func(ctx context.Context, m *postbox.Message) error {
			calls = append(calls, "middleware")
			return next(ctx, m)
		}
	})
	postbox.HandleWithoutTransaction(worker, func(_ context.Context, order OrderPlaced, _ *postbox.Message) error {
		calls = append(calls, order.Total)
		return &pgconn.PgError{Code: "40001"}
	})

	Check(worker.RunUntilEmpty(t.Context()))
	Equal(t, fmt.Sprint(calls), "[middleware 10]")
}

func TestAHandlerWithoutATransactionNeedsABatchOfOneAndTheCurrentQueue(t *testing.T) {
	run := func(schema string, batch int) error {
		_, pb := Connect(t, &postbox.Config{Schema: schema, Logger: Quiet.Logger})
		worker := pb.NewWorker("mail", &postbox.WorkerConfig{Batch: batch})
		worker.HandleOtherWithoutTransaction(func(context.Context, *postbox.Message) error { return nil })
		return worker.RunUntilEmpty(t.Context())
	}

	Contains(t, fmt.Sprint(run("postbox", 2)), "set Batch to 1")
	Is(t, run("public", 1), postbox.ErrNotInstalled)
	Contains(t, fmt.Sprint(run("public", 1)), "the queue's current version")
}
