package integration

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
)

func TestEveryKindOfFailureIsRecorded(t *testing.T) {
	pool, pb := Connect(t, Quiet)
	event := Marked()
	failures := map[string]func(context.Context, pgx.Tx) error{
		"a panic":    func(context.Context, pgx.Tx) error { panic("boom") },
		"b commit":   func(ctx context.Context, tx pgx.Tx) error { return tx.Commit(ctx) },
		"b rollback": func(ctx context.Context, tx pgx.Tx) error { return tx.Rollback(ctx) },
		"c swallow":  func(ctx context.Context, tx pgx.Tx) error { tx.Exec(ctx, "SELECT 1 / 0"); return nil },
		"d bytes":    func(context.Context, pgx.Tx) error { return errors.New("\x00\xff") },
		"e joined": func(ctx context.Context, tx pgx.Tx) error {
			return errors.Join(errors.New("first"), fmt.Errorf("down: %w", postbox.Later(1000*24*time.Hour, nil)))
		},
	}
	name := Enqueue(t, pool, "a panic", "b commit", "b rollback", "c swallow", "d bytes", "e joined", "last")
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	consumer := pb.NewConsumer(name, &postbox.ConsumerConfig{Concurrency: 1})
	consumer.HandleOther(func(ctx context.Context, tx pgx.Tx, m *postbox.Message) error {
		Equal(t, m.Payload != nil, true)
		Must(pb.Publish(ctx, tx, event))
		return failures[m.Type](ctx, tx)
	})
	consumer.HandleType("last", 1, func(ctx context.Context, tx pgx.Tx, _ *postbox.Message) error {
		stop()
		return ErrorOf(pb.Publish(ctx, tx, event)) // the handler's context outlives that of Run
	})
	Check(consumer.Run(ctx))

	var states, reasons string
	Check(pool.QueryRow(t.Context(), `
		SELECT string_agg(state, ' ' ORDER BY aggregate_id), string_agg(error, ' ')
		FROM postbox.queue_event WHERE consumer = $1 AND aggregate_id <> 'last'`, name).Scan(&states, &reasons))
	Equal(t, states, "dead dead dead dead dead retry")
	Equal(t, strings.Contains(reasons, "panicked: boom") && strings.Contains(reasons, `\0`), true)
	Equal(t, Committed(pool, event), 1)
}

func TestAPoolOfOneConnectionIsEnough(t *testing.T) {
	config := Must(pgxpool.ParseConfig(DatabaseURL(t)))
	config.MaxConns = 1
	pool := Must(postboxpgx.NewPoolWithConfig(t.Context(), config))
	defer pool.Close()
	name := Enqueue(t, pool, "a", "b", "c")
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	consumer := postbox.New(postboxpgx.Driver(pool), nil).NewConsumer(name, &postbox.ConsumerConfig{Concurrency: 3})
	handled := make(chan string, 3)
	consumer.HandleOther(func(_ context.Context, _ pgx.Tx, m *postbox.Message) error {
		if handled <- m.Type; len(handled) == cap(handled) {
			stop()
		}
		return nil
	})
	Check(consumer.Run(ctx))
	Equal(t, len(handled), 3)
}

func TestAConsumerNeedsAHandler(t *testing.T) {
	_, pb := Connect(t, Quiet)
	Contains(t, fmt.Sprint(pb.NewConsumer("billing", nil).Run(t.Context())), "has no handler")
}

func TestADeathIsLoggedAndItsFrameIsStored(t *testing.T) {
	pool, _ := Connect(t, nil)
	pb, log := Logged(postboxpgx.Driver(pool))
	reason := ApplyWith(t, pb, func(context.Context, pgx.Tx) error { panic(strings.Repeat("x", 5_000)) })

	Contains(t, log.String(), `level=ERROR msg="postbox: the handler failed; the event is dead`)
	Contains(t, log.String(), "event_type=a aggregate=order/a attempt=1")
	Contains(t, strings.Split(reason, "\n")[2], "worker_test.go:")
}

func TestOnlyAFailureIsLoggedAsAnError(t *testing.T) {
	cases := map[string]struct {
		err        error
		batch      int
		errorLines int
	}{
		"a failure":       {errDeclined, 1, 1},
		"a failed batch":  {errDeclined, 2, 1},
		"a later attempt": {postbox.Later(time.Hour, errDeclined), 1, 0},
		"a pause":         {postbox.PauseConsumer(time.Hour, errDeclined), 1, 0},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			pool, _ := Connect(t, nil)
			pb, log := Logged(postboxpgx.Driver(pool))
			consumer := pb.NewConsumer(Enqueue(t, pool, "fails", "succeeds"), &postbox.ConsumerConfig{Batch: c.batch})
			Must(pool.Exec(t.Context(), `
				UPDATE postbox.queue_consumer
				SET attempts_max = 2, backoff_ms = 3600000, backoff_max_ms = 3600000
				WHERE consumer = $1`, consumer.Consumer()))

			consumer.HandleType("fails", 1, func(context.Context, pgx.Tx, *postbox.Message) error { return c.err })
			consumer.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error { return nil })
			_ = consumer.RunUntilEmpty(t.Context()) // a pause is an error

			Equal(t, strings.Count(log.String(), `level=ERROR msg="postbox: the handler failed" `), c.errorLines)
			Equal(t, strings.Count(log.String(), `level=WARN msg="postbox: the handler failed" `), c.batch-1)
		})
	}
}

func TestAnErrorWhoseMethodsFailOnlyFailsItsEvent(t *testing.T) {
	pool := tracedPool(t, 4)

	for _, broken := range BrokenErrors() {
		t.Run(broken.Name, func(t *testing.T) {
			pb, log := Logged(postboxpgx.Driver(pool))
			consumer := pb.NewConsumer(Enqueue(t, pool, "returns", "panics", "calls"), nil)
			consumer.HandleType("returns", 1, func(context.Context, pgx.Tx, *postbox.Message) error { return broken.Err })
			consumer.HandleType("panics", 1, func(context.Context, pgx.Tx, *postbox.Message) error { panic(broken.Err) })
			consumer.HandleOtherWithoutTransaction(func(context.Context, *postbox.Message) error { return broken.Err })
			Check(consumer.RunUntilEmpty(t.Context()))

			var failed int
			Check(pool.QueryRow(t.Context(), `
				SELECT count(*)
				FROM postbox.queue_event
				WHERE consumer = $1 AND attempts = 1 AND strpos(error, $2) > 0`,
				consumer.Consumer(), broken.Text).Scan(&failed))
			Equal(t, failed, 3)
			Equal(t, strings.Count(log.String(), broken.Text), 3)
		})
	}
}

// postponed is a LaterError only by its method As.
type postponed struct{ error }

func (postponed) As(target any) bool { return errors.As(postbox.Later(time.Hour, nil), target) }

func TestAnErrorsOwnAsMethodCounts(t *testing.T) {
	pool, _ := Connect(t, nil)
	reason := Apply(t, postboxpgx.Driver(pool), func(context.Context, pgx.Tx) error {
		return postponed{errors.New("closed today")}
	})
	Equal(t, reason, "retry: closed today")
}
