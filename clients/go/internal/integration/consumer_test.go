package integration

// These tests run consumers with their default settings.

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

func succeed(context.Context, pgx.Tx, *postbox.Message) error { return nil }

// until waits for a fact.
func until(t *testing.T, fact string, holds func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)

	for !holds() {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until " + fact)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// start runs a consumer until the test ends.
func start(t *testing.T, consumer *postbox.Consumer[pgx.Tx]) {
	var running sync.WaitGroup
	running.Go(func() { Check(consumer.Run(t.Context())) })
	t.Cleanup(running.Wait)
}

func textOf(t *testing.T, pool *pgxpool.Pool, query string, args ...any) (text string) {
	Check(pool.QueryRow(t.Context(), "SELECT coalesce(("+query+")::text, '')", args...).Scan(&text))
	return text
}

// enqueueOrder queues an event of the aggregate order/1, so that a failed event holds back the later ones.
func enqueueOrder(t *testing.T, pool *pgxpool.Pool, consumer string, event postbox.Event) {
	Must(pool.Exec(t.Context(), `
		SELECT postbox.queue_store($1, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[md5('1')::uuid], '{new}',
			'{NULL}', '{order}', ARRAY[$2], '{order}', '{1}', '{NULL}', ARRAY[$3::int],
			'{application/json}', '{"{}"}', ARRAY[convert_to($4::json::text, 'UTF8')], NULL)`,
		consumer, event.Type, max(event.SchemaVersion, 1), event.JSON))
}

func errorsOf(t *testing.T, pool *pgxpool.Pool, consumer string) string {
	return textOf(t, pool, "SELECT string_agg(error, '; ') FROM postbox.queue WHERE consumer = $1", consumer)
}

func concurrencyOf(t *testing.T, pool *pgxpool.Pool, consumer string) string {
	return textOf(t, pool, "SELECT concurrency FROM postbox.queue_worker WHERE consumer = $1", consumer)
}

func TestATypeWithoutAHandlerDoesNotBlockItsOrder(t *testing.T) {
	pool := tracedPool(t, 4)
	pb, log := Logged(postboxpgx.Driver(pool))

	name := Register(t.Context(), pool)
	enqueueOrder(t, pool, name, postbox.Event{Type: "order.placed", JSON: "{}"})
	enqueueOrder(t, pool, name, postbox.Event{Type: "order.paid", JSON: "{}"})

	applied := 0
	consumer := pb.NewConsumer(name, nil)
	consumer.HandleType("order.paid", 1, func(context.Context, pgx.Tx, *postbox.Message) error {
		applied++
		return nil
	})
	Check(consumer.RunUntilEmpty(t.Context()))

	Equal(t, applied, 1)
	Equal(t, strings.Contains(log.String(), "failed"), false)
}

func TestOtherOrdersGetMailWhileOneCallHangs(t *testing.T) {
	pool := tracedPool(t, 2) // does not limit handlers without a transaction
	name := Enqueue(t, pool, "hangs", "a", "b", "c", "d", "e", "f", "g", "h", "i", "j")

	var mails atomic.Int32
	consumer := postbox.New(postboxpgx.Driver(pool), Quiet).NewConsumer(name, nil)
	consumer.HandleOtherWithoutTransaction(func(_ context.Context, message *postbox.Message) error {
		if message.Type == "hangs" {
			<-t.Context().Done()
		} else {
			mails.Add(1)
		}
		return nil
	})
	start(t, consumer)

	until(t, "the other orders have mail", func() bool { return mails.Load() == 10 })
	Equal(t, concurrencyOf(t, pool, name), "8")
}

func TestACallThatHangsTimesOut(t *testing.T) {
	pool, pb := Connect(t, Quiet)
	name := Enqueue(t, pool, "hangs")

	consumer := pb.NewConsumer(name, &postbox.ConsumerConfig{Retry: postbox.RetryPolicy{AttemptsMax: 1}})
	consumer.SetTimeout(20 * time.Millisecond)
	consumer.HandleOtherWithoutTransaction(func(context.Context, *postbox.Message) error {
		<-t.Context().Done()
		return nil
	})
	Check(consumer.RunUntilEmpty(t.Context()))

	Contains(t, errorsOf(t, pool, name), "exceeded its timeout")
}

// connectToNewQueue suits a subscribed consumer, which would wait for the outbox events of other tests.
func connectToNewQueue(t *testing.T) (*pgxpool.Pool, *postbox.Client[pgx.Tx]) {
	pool := Must(postboxpgx.NewPool(t.Context(), EmptyDatabaseURL(t)))
	t.Cleanup(pool.Close)

	Must(pool.Exec(t.Context(), Must(postbox.SchemaSQL("postgres", "queue"))))
	return pool, postbox.New(postboxpgx.Driver(pool), Quiet)
}

func TestAConsumerDeclaresItsTypesAndPolicy(t *testing.T) {
	const query = `
		SELECT concat_ws(' ', p.event_types, p.attempts_max, p.backoff_ms, p.backoff_max_ms)
		FROM postbox.queue_declaration d, postbox.queue_policy(d.consumer, d.declarer) p
		WHERE d.consumer = $1`

	pool, pb := connectToNewQueue(t)
	for want, retry := range map[string]postbox.RetryPolicy{
		`["order.paid"] 300 1000 300000`: {},
		`["order.paid"] 300 2000 300000`: {Backoff: 2 * time.Second},
		`["order.paid"] 5 1000 300000`:   {AttemptsMax: 5},
	} {
		name := Marked().AggregateID
		consumer := pb.NewConsumer(name, &postbox.ConsumerConfig{Retry: retry})
		consumer.HandleType("order.paid", 1, succeed)
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, textOf(t, pool, query, name), want)
	}
}

func TestAConsumerKeepsThePolicyThatAMigrationHasDeclared(t *testing.T) {
	const query = `
		SELECT concat_ws(' ', p.attempts_max, p.backoff_ms)
		FROM postbox.queue_declaration d, postbox.queue_policy(d.consumer, d.declarer) p
		WHERE d.consumer = $1 AND d.kind = 'worker'`

	pool, pb := connectToNewQueue(t)
	for want, retry := range map[string]postbox.RetryPolicy{
		"3 7000": {},
		"3 2000": {Backoff: 2 * time.Second},
		"5 7000": {AttemptsMax: 5},
	} {
		name := Marked().AggregateID
		Must(pool.Exec(t.Context(), `SELECT postbox.declare_consumer($1, '{"attempts_max": 3, "backoff_ms": 7000}')`, name))

		consumer := pb.NewConsumer(name, &postbox.ConsumerConfig{Retry: retry})
		consumer.HandleType("order.paid", 1, succeed)
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, textOf(t, pool, query, name), want)
	}
}

func TestTheDefaultConcurrencyFitsThePool(t *testing.T) {
	for _, test := range []struct {
		poolSize    int32
		concurrency int
		want        string
	}{{1, 0, "1"}, {2, 0, "1"}, {4, 0, "3"}, {20, 0, "8"}, {20, 12, "12"}} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			pool := tracedPool(t, test.poolSize)
			pb, log := Logged(postboxpgx.Driver(pool))
			name := Enqueue(t, pool, "a", "b", "c", "d")

			var applied atomic.Int32
			consumer := pb.NewConsumer(name, &postbox.ConsumerConfig{Concurrency: test.concurrency})
			consumer.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error {
				applied.Add(1)
				return nil
			})
			start(t, consumer)

			until(t, "the events are applied", func() bool { return applied.Load() == 4 })
			Equal(t, concurrencyOf(t, pool, name), test.want)
			Equal(t, strings.Contains(log.String(), "pool"), false)
		})
	}
}

func TestAStuckConsumerLeavesConnectionsForAnotherAndForRequests(t *testing.T) {
	pool := tracedPool(t, 4)
	pb := postbox.New(postboxpgx.Driver(pool), Quiet)

	var stuck atomic.Int32
	hang := func(context.Context, pgx.Tx, *postbox.Message) error {
		stuck.Add(1)
		<-t.Context().Done()
		return nil
	}

	billing := pb.NewConsumer(Enqueue(t, pool), nil)
	billing.HandleOther(hang)
	start(t, billing)
	until(t, "billing has the pool to itself", func() bool { return concurrencyOf(t, pool, billing.Consumer()) == "3" })

	mail := pb.NewConsumer(Enqueue(t, pool, "a", "b", "c", "d"), nil)
	mail.HandleOther(hang)
	start(t, mail)
	until(t, "mail uses its share", func() bool { return stuck.Load() == 2 })

	Receive(t.Context(), pool, billing.Consumer(), "a", "text/plain", "")
	until(t, "billing gets a turn", func() bool { return stuck.Load() == 3 })

	// This query stands for a request, and needs the last free connection.
	Equal(t, concurrencyOf(t, pool, mail.Consumer()), "2")
}

// countingTracer stands for an application's own tracer.
type countingTracer struct{ queries atomic.Int32 }

func (c *countingTracer) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	c.queries.Add(1)
	return ctx
}

func (*countingTracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestANewPoolKeepsTheApplicationsTracer(t *testing.T) {
	own := &countingTracer{}
	config := Must(pgxpool.ParseConfig(DatabaseURL(t)))
	config.ConnConfig.Tracer = own

	pool := Must(postboxpgx.NewPoolWithConfig(t.Context(), config))
	t.Cleanup(pool.Close)

	consumer := postbox.New(postboxpgx.Driver(pool), nil).NewConsumer("billing", nil)
	consumer.HandleOther(func(ctx context.Context, _ pgx.Tx, _ *postbox.Message) error {
		return ErrorOf(pool.Exec(ctx, insertNote))
	})

	Contains(t, fmt.Sprint(consumer.Deliver(t.Context(), Begin(t, pool), Marked())), "writes beside its transaction")
	Equal(t, own.queries.Load() > 0, true)
}
