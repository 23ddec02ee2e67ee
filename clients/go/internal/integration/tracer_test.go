package integration

// These tests start consumers on pools with and without postbox's tracer.

import (
	"context"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

// wrappingTracer stands for an application's tracer that passes every call on.
type wrappingTracer struct{ *multitracer.Tracer }

// queriesOnlyTracer hides the pool's connections from the tracer inside it.
type queriesOnlyTracer struct{ pgx.QueryTracer }

func poolWith(t *testing.T, tracer pgx.QueryTracer) *pgxpool.Pool {
	config := Must(pgxpool.ParseConfig(DatabaseURL(t)))
	config.ConnConfig.Tracer = tracer

	pool := Must(pgxpool.NewWithConfig(t.Context(), config))
	t.Cleanup(pool.Close)
	return pool
}

func TestAPoolWithoutTheTracerIsRefused(t *testing.T) {
	for name, tracer := range map[string]pgx.QueryTracer{
		"none":         nil,
		"own":          &countingTracer{},
		"multitracer":  multitracer.New(&countingTracer{}),
		"queries only": queriesOnlyTracer{postboxpgx.Tracer()},
	} {
		t.Run(name, func(t *testing.T) {
			pool := poolWith(t, tracer)
			pb := postbox.New(postboxpgx.Driver(pool), Quiet)
			consumer := pb.NewConsumer(Enqueue(t, pool, "a"), nil)
			consumer.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error {
				t.Error("the handler has run")
				return nil
			})

			refusal := fmt.Sprint(consumer.RunUntilEmpty(t.Context()))
			Contains(t, refusal, "hint: create the pool with postboxpgx.NewPool")
			Contains(t, refusal, "postboxpgx.Tracer()")

			relay := Must(pb.NewTestRelay(t.Context(), nil, consumer))
			Equal(t, fmt.Sprint(ErrorOf(relay.Drain(t.Context()))), refusal)
		})
	}
}

func TestEveryPoolWithTheTracerNoticesAWrite(t *testing.T) {
	notes := tracedPool(t, 1)
	fromNewPool, _ := Connect(t, nil)
	combined := multitracer.New(&countingTracer{}, postboxpgx.Tracer())

	options := pgxpool.Options{Connection: pgx.ConnectOptions2{Tracer: postboxpgx.Tracer()}}
	fromNew2 := Must(pgxpool.New2(t.Context(), DatabaseURL(t), options))
	t.Cleanup(fromNew2.Close)

	for name, pool := range map[string]*pgxpool.Pool{
		"NewPool":     fromNewPool,
		"New2":        fromNew2,
		"Tracer":      poolWith(t, postboxpgx.Tracer()),
		"multitracer": poolWith(t, combined),
		"nested":      poolWith(t, multitracer.New(&countingTracer{}, combined)),
		"wrapped":     poolWith(t, wrappingTracer{combined}),
	} {
		t.Run(name, func(t *testing.T) {
			reason := Apply(t, postboxpgx.Driver(pool), func(ctx context.Context, _ pgx.Tx) error {
				return ErrorOf(pool.Exec(ctx, insertNote))
			})

			Contains(t, reason, "writes beside its transaction")
			Equal(t, takeNotes(t, notes), 0)
		})
	}
}

func TestHandlersWithoutATransactionNeedNoTracer(t *testing.T) {
	pool := poolWith(t, nil)
	consumer := postbox.New(postboxpgx.Driver(pool), nil).NewConsumer(Enqueue(t, pool, "a"), nil)

	calls := 0
	consumer.HandleOtherWithoutTransaction(func(context.Context, *postbox.Message) error {
		calls++
		return nil
	})

	Check(consumer.RunUntilEmpty(t.Context()))
	Equal(t, calls, 1)
}
