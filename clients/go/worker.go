package postbox

// This file holds a worker's settings and entry points. run.go describes what happens while it runs.

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"postbox/internal/signals"
)

const (
	pollIntervalDefault     = 500 * time.Millisecond
	statementTimeoutDefault = 30 * time.Second
	warnAfterDefault        = time.Minute
	// batchMax is the limit of the SQL procedure dispatch.
	batchMax = 10_000
)

// WorkerConfig holds a worker's settings. The zero value of each field selects its default.
type WorkerConfig struct {
	// Concurrency is the number of handlers that run at once. The default is 1. Each transaction takes a connection,
	// and all workers of a pool together leave one of its connections free.
	Concurrency int
	// Batch is the number of events that share a transaction, up to 10,000. The default is 1. A batch is much faster,
	// but its slowest event delays the others. If it fails, its events run alone, and none has used an attempt.
	Batch int
	// PollInterval is the longest time between two looks at an empty queue. The default is 500 ms.
	PollInterval time.Duration
	// DisableListen saves the further connection on which pgx waits for notifications. Behind a pooler, a worker
	// only polls even without this setting. See [Worker.SetOwnSession].
	DisableListen bool
}

// Worker applies the events in one consumer's receive queue: each once, and in order per aggregate. Run any number of
// workers, in any number of processes. Add all handlers, middleware and settings before calling [Worker.Run].
type Worker[Tx any] struct {
	client     *Client[Tx]
	consumer   string
	config     WorkerConfig
	handlers   map[route]registration[Tx]
	fallback   registration[Tx]
	middleware []Middleware[Tx]
	declares   bool
	retry      RetryPolicy

	// isConsumer means that NewConsumer has made the worker.
	isConsumer bool
	// adaptsToPool means that config.Concurrency is a consumer's default, which a small pool reduces.
	adaptsToPool     bool
	hasTransactional bool
	// skippedTypes has the event types that a test relay has warned about.
	skippedTypes *sync.Map

	// An external handler is one without a transaction.
	hasExternal        bool
	externalMiddleware []func(HandlerWithoutTransaction) HandlerWithoutTransaction

	name             string
	ownSession       bool
	timeout          time.Duration
	statementTimeout time.Duration
	warnAfter        time.Duration
	shutdownTimeout  time.Duration
}

// NewWorker returns a worker for a consumer that is declared elsewhere. Otherwise use [Client.NewConsumer], whose
// defaults are safer. NewWorker does not connect. config may be nil.
func (c *Client[Tx]) NewWorker(consumer string, config *WorkerConfig) *Worker[Tx] {
	settings := *cmp.Or(config, &WorkerConfig{})
	settings.Concurrency = max(settings.Concurrency, 1)
	settings.Batch = min(max(settings.Batch, 1), batchMax)
	settings.PollInterval = max(cmp.Or(settings.PollInterval, pollIntervalDefault), idleMin)

	host, _ := os.Hostname() // the name is only a label
	return &Worker[Tx]{
		client:           c,
		consumer:         consumer,
		config:           settings,
		handlers:         map[route]registration[Tx]{},
		skippedTypes:     &sync.Map{},
		name:             fmt.Sprintf("%s:%d", host, os.Getpid()),
		statementTimeout: statementTimeoutDefault,
		warnAfter:        warnAfterDefault,
	}
}

// Consumer returns the name of the worker's consumer.
func (w *Worker[Tx]) Consumer() string { return w.consumer }

// SetName sets the name under which operators see the worker. The default is HOST:PID.
func (w *Worker[Tx]) SetName(name string) { w.name = storable(name) }

// SetOwnSession states that every connection has a server session of its own, so that the worker also listens behind a
// pooler in session mode. Never set it for a pooler in transaction mode. By default, a worker listens only on a direct
// connection. [WorkerConfig.DisableListen] takes precedence.
func (w *Worker[Tx]) SetOwnSession(ownSession bool) { w.ownSession = ownSession }

// SetTimeout limits the time that the handlers of one transaction may take. Their context then ends, their transaction
// is rolled back, and the event uses an attempt. Zero selects the default, which is 60 seconds for a [Consumer] and
// otherwise no limit. A negative value removes the limit.
func (w *Worker[Tx]) SetTimeout(timeout time.Duration) {
	if w.isConsumer {
		timeout = cmp.Or(timeout, consumerTimeout)
	}
	w.timeout = max(timeout, 0)
}

// SetStatementTimeout limits each of the worker's own statements, and its wait for a connection. It does not limit a
// handler's statements. Zero or less selects the default of 30 seconds.
func (w *Worker[Tx]) SetStatementTimeout(timeout time.Duration) {
	w.statementTimeout = cmp.Or(max(timeout, 0), statementTimeoutDefault)
}

// SetWarnAfter sets the time after which a running handler is logged. Zero or less selects the default of 60 seconds.
func (w *Worker[Tx]) SetWarnAfter(delay time.Duration) {
	w.warnAfter = cmp.Or(max(delay, 0), warnAfterDefault)
}

// SetShutdownTimeout sets how long a stopping worker waits before it cancels its handlers, which uses no attempt. The
// worker returns at most five seconds later. Zero selects the default, which is 20 seconds for a [Consumer] and
// otherwise no limit. A negative value removes the limit.
func (w *Worker[Tx]) SetShutdownTimeout(timeout time.Duration) {
	if w.isConsumer {
		timeout = cmp.Or(timeout, consumerShutdownTimeout)
	}
	w.shutdownTimeout = max(timeout, 0)
}

// Run applies events until ctx ends. It then lets the running handlers finish, and returns nil. See
// [Worker.SetShutdownTimeout].
//
// A [Consumer] that runs on the main goroutine, with a context that cannot end such as [context.Background], also stops
// on SIGTERM and SIGINT. It then stops the program's other consumers that have such a context, and waits for them. In
// every other case, Run leaves signals to the program.
//
// Run waits out a database outage. It returns an error if the queue ([ErrNotInstalled]), the consumer
// ([ErrUnknownConsumer]) or a privilege is missing. It needs a handler, a pool, and PostgreSQL or MySQL.
func (w *Worker[Tx]) Run(ctx context.Context) error {
	run := func(ctx context.Context) error { return w.runUntil(ctx, untilStopped) }
	if w.isConsumer {
		return signals.Run(ctx, run)
	}
	return run(ctx)
}

// RunUntilEmpty is [Worker.Run] for tests and cron jobs. It also returns once no event is due, so dead events and those
// that wait for a retry stay in the queue. It returns an error after an outage as long as the statement timeout.
//
// RunUntilEmpty never catches a signal, because its caller would take the return for an empty queue, and go on.
func (w *Worker[Tx]) RunUntilEmpty(ctx context.Context) error { return w.runUntil(ctx, untilEmpty) }
