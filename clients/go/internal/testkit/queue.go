package testkit

import (
	"context"
	"crypto/rand"
	"database/sql"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

// Register adds a consumer whose events are dead after one attempt, and whose leases never expire in a test. A
// configuration file has declared it, so a run until empty does not wait for the outbox events of other tests.
func Register(ctx context.Context, pool *pgxpool.Pool) (consumer string) {
	consumer = rand.Text()
	expect.Must(pool.Exec(ctx, "INSERT INTO postbox.queue_consumer VALUES ($1, 1, 0, 0, 3600000, true)", consumer))
	expect.Must(pool.Exec(ctx, "INSERT INTO postbox.queue_receiver (consumer) VALUES ($1)", consumer))

	expect.Must(pool.Exec(ctx, `
		INSERT INTO postbox.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
		VALUES ($1, gen_random_uuid(), 'file', '{}', 0, 0, 0)`, consumer))
	return consumer
}

// Receive queues an event, as a receiver does. The event type is also its aggregate id.
func Receive(ctx context.Context, pool *pgxpool.Pool, consumer, eventType, contentType, payload string) {
	expect.Must(pool.Exec(ctx, `
		SELECT postbox.queue_store($1, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
			'{NULL}', '{order}', ARRAY[$2], '{order}', ARRAY[$2], '{NULL}', '{1}',
			ARRAY[$3], '{"{}"}', ARRAY[convert_to($4, 'UTF8')], NULL)`,
		consumer, eventType, contentType, payload))
}

// Enqueue registers a consumer, and queues an event with an empty payload for each type.
func Enqueue(t *testing.T, pool *pgxpool.Pool, eventTypes ...string) (consumer string) {
	consumer = Register(t.Context(), pool)
	for _, eventType := range eventTypes {
		Receive(t.Context(), pool, consumer, eventType, "text/plain", "")
	}
	return consumer
}

// Apply runs a consumer on one event with one attempt. It returns the event's error, or "" if it is applied.
func Apply[Tx any](t *testing.T, driver postbox.Driver[Tx], handler func(context.Context, Tx) error) string {
	return ApplyWith(t, postbox.New(driver, Quiet), handler)
}

// ApplyWith is [Apply] for a given client.
func ApplyWith[Tx any](t *testing.T, pb *postbox.Client[Tx], handler func(context.Context, Tx) error) (reason string) {
	pool, _ := Connect(t, nil)
	defer pool.Close()
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	consumer := pb.NewConsumer(Enqueue(t, pool, "a"), &postbox.ConsumerConfig{DisableListen: true})
	consumer.HandleOther(func(ctx context.Context, tx Tx, _ *postbox.Message) error { return handler(ctx, tx) })
	expect.Check(consumer.RunUntilEmpty(ctx))

	expect.Check(pool.QueryRow(ctx, `
		SELECT coalesce(max(concat(state, ': ', error)), '')
		FROM postbox.queue_event
		WHERE consumer = $1 AND state <> 'applied'`, consumer.Consumer()).Scan(&reason))
	return reason
}

// LeaveRowsOpen checks that the event of a handler that leaves its rows unread is applied.
func LeaveRowsOpen(t *testing.T, db *sql.DB) {
	pool, _ := Connect(t, nil)
	event := Marked()
	driver := postboxsql.Postgres(db)

	pb, log := Logged(driver)
	reason := ApplyWith(t, pb, func(ctx context.Context, tx *sql.Tx) error {
		expect.Must(pb.Publish(ctx, tx, event))
		return expect.ErrorOf(tx.QueryContext(ctx, "SELECT true FROM generate_series(1, 3)"))
	})
	expect.Equal(t, reason+log.String(), "")
	expect.Equal(t, Committed(pool, event), 1)
}
