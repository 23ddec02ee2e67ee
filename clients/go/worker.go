package postbox

// This file runs a worker's loops: when to take, when to wait and when to stop. lease.go does the work of one turn.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"postbox/internal/adapter"
)

const (
	// An idle worker asks again after a time that doubles from idleMin up to its poll interval.
	idleMin             = 10 * time.Millisecond
	pollIntervalDefault = 500 * time.Millisecond
	// reconnectDelay is the wait after the database has failed.
	reconnectDelay = time.Second
	// batchMax is the limit of the SQL function take.
	batchMax = 10_000
)

// WorkerConfig holds a worker's settings. The zero value of each field selects its default.
type WorkerConfig struct {
	// Concurrency is the number of transactions that run at once, each on a connection of the pool. The default is 1.
	Concurrency int
	// Batch is the number of events that share a transaction, up to 10,000. The default is 1. A batch is much faster,
	// but its slowest event delays the others. If it fails, its events run alone, and none has used an attempt.
	Batch int
	// PollInterval is the longest time between two looks at an empty queue. The default is 500 ms.
	PollInterval time.Duration
	// DisableListen saves the further connection on which pgx waits for notifications. Set it behind a pooler in
	// transaction mode.
	DisableListen bool
}

// Worker applies the events in one consumer's receive queue: each once, and in order per aggregate. Run any number of
// workers, in any number of processes. Register all handlers before calling [Worker.Run].
type Worker[Tx any] struct {
	client   *Client[Tx]
	consumer string
	config   WorkerConfig
	handlers map[route]Handler[Tx]
	fallback Handler[Tx]
}

// NewWorker returns a worker for the consumer that the table [receive.NAME] of postbox's configuration describes. It
// does not connect. config may be nil.
func (c *Client[Tx]) NewWorker(consumer string, config *WorkerConfig) *Worker[Tx] {
	settings := *cmp.Or(config, &WorkerConfig{})
	settings.Concurrency = max(settings.Concurrency, 1)
	settings.Batch = min(max(settings.Batch, 1), batchMax)
	settings.PollInterval = max(cmp.Or(settings.PollInterval, pollIntervalDefault), idleMin)
	return &Worker[Tx]{client: c, consumer: consumer, config: settings, handlers: map[route]Handler[Tx]{}}
}

// Run applies events until ctx ends. It then lets the running handlers finish, and returns nil.
//
// Run waits out a database outage. It returns an error if the queue ([ErrNotInstalled]), the consumer
// ([ErrUnknownConsumer]) or a privilege is missing. It needs a handler, a pool, and PostgreSQL or MySQL.
func (w *Worker[Tx]) Run(ctx context.Context) error {
	queue, hasQueue := w.client.dialect.(queue)
	pool := w.client.driver.Pool()
	switch {
	case !hasQueue:
		return fmt.Errorf("postbox: a worker needs PostgreSQL or MySQL: %w", errors.ErrUnsupported)
	case pool == nil:
		return errors.New("postbox: a worker needs a pool; hint: pass one to the driver")
	case len(w.handlers) == 0 && w.fallback == nil:
		return errors.New("postbox: the worker has no handler, so every event would fail; hint: register one")
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var running sync.WaitGroup
	results := make([]error, w.config.Concurrency)
	wakes := make([]chan struct{}, w.config.Concurrency)
	for i := range wakes {
		wakes[i] = make(chan struct{}, 1)
		running.Go(func() {
			defer stop() // one loop's error stops the others
			results[i] = errors.New("postbox: a handler called runtime.Goexit")
			results[i] = w.loop(ctx, taker[Tx]{w, queue, pool}, wakes[i])
		})
	}
	if listener, ok := pool.(adapter.Listener); ok && !w.config.DisableListen {
		running.Go(func() { w.listen(ctx, listener, wakes) })
	}
	running.Wait()
	return w.client.explain(cmp.Or(results...), "queue")
}

func (w *Worker[Tx]) loop(ctx context.Context, t taker[Tx], wake <-chan struct{}) error {
	idle := idleMin
	for ctx.Err() == nil {
		switch found, err := t.turn(ctx); {
		case isPermanent(err):
			return err
		case err != nil && ctx.Err() == nil:
			w.warn(ctx, "the database is unavailable; the worker keeps trying", "error", err)
			pause(ctx, reconnectDelay, nil)
		case found:
			idle = idleMin
		default:
			pause(ctx, idle, wake)
			idle = min(2*idle, w.config.PollInterval)
		}
	}
	return nil
}

// isPermanent reports whether an error of the queue's own statements needs an operator.
func isPermanent(err error) bool {
	state, number := serverCode(err)
	// MySQL reports its limits on connections and statements in class 42.
	if number == 1203 || number == 1226 || number == 1461 {
		return false
	}
	// Class 42 is a missing object or privilege, 3F a missing schema, and PB postbox's own.
	return strings.HasPrefix(state, "42") || strings.HasPrefix(state, "3F") || strings.HasPrefix(state, "PB")
}

func (w *Worker[Tx]) listen(ctx context.Context, listener adapter.Listener, wakes []chan struct{}) {
	for ctx.Err() == nil {
		// The error needs no report: the loops poll meanwhile, and log a database that is unavailable.
		_ = listener.Listen(ctx, "postbox_queue", func(consumer string) {
			if consumer != w.consumer {
				return
			}
			for _, wake := range wakes {
				select {
				case wake <- struct{}{}:
				default: // already woken
				}
			}
		})
		pause(ctx, reconnectDelay, nil)
	}
}

func pause(ctx context.Context, duration time.Duration, wake <-chan struct{}) {
	select {
	case <-ctx.Done():
	case <-wake:
	case <-time.After(duration):
	}
}

func (w *Worker[Tx]) warn(ctx context.Context, message string, args ...any) {
	w.client.logger().With("consumer", w.consumer).WarnContext(ctx, "postbox: "+message, args...)
}
