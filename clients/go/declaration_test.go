package postbox

// These tests run on a simulated clock.

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"postbox/internal/adapter"
	. "postbox/internal/testkit/expect"
)

type undefinedFunction struct{}

func (undefinedFunction) Error() string    { return "the function does not exist" }
func (undefinedFunction) SQLState() string { return "42883" }

// olderQueue is a driver, a pool and a connection for a queue that lacks join_queue. Any other statement panics.
type olderQueue struct {
	adapter.Driver[any]
	adapter.Conn[any]
	calls atomic.Int32
}

func (*olderQueue) Database() adapter.Database { return adapter.Postgres }
func (q *olderQueue) Pool() adapter.Pool[any]  { return q }
func (*olderQueue) Size() int                  { return 0 }
func (*olderQueue) Discard()                   {}

func (q *olderQueue) Acquire(context.Context) (adapter.Conn[any], error) { return q, nil }

func (q *olderQueue) QueryAlone(context.Context, adapter.Statement, func(adapter.Row) error) error {
	q.calls.Add(1)
	return undefinedFunction{}
}

func TestAWaitingWorkerTriesEachSecondLogsEachMinuteAndStopsAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		queue := &olderQueue{}
		client := New[any](queue, &Config{Logger: slog.New(slog.NewTextHandler(&log, nil))})

		consumer := client.NewConsumer("mail", nil)
		consumer.HandleOtherWithoutTransaction(func(context.Context, *Message) error { return nil })

		const duration = 150*time.Second + time.Second/2
		ctx, stop := context.WithTimeout(t.Context(), duration)
		defer stop()

		began := time.Now()
		Is(t, consumer.Run(ctx), nil)

		Equal(t, time.Since(began), duration)
		Equal(t, queue.calls.Load(), 151)
		Equal(t, strings.Count(log.String(), "the worker waits"), 3)
		Equal(t, strings.Count(log.String(), "\n"), 3)
	})
}

func TestTheDeclaredTimeoutIsZeroOnlyWithoutAUsableLimit(t *testing.T) {
	Equal(t, declaredTimeoutMillis(time.Minute), 60_000)
	Equal(t, declaredTimeoutMillis(time.Microsecond), 1)
	Equal(t, declaredTimeoutMillis(declaredTimeoutMax), 2_000_000_000)

	Equal(t, declaredTimeoutMillis(0), 0)
	Equal(t, declaredTimeoutMillis(declaredTimeoutMax+time.Millisecond), 0)
}
