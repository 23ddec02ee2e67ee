package postbox

// This file holds a consumer's settings and entry points. run.go describes what happens while it runs.

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"time"

	"postbox/internal/signals"
	"postbox/internal/telemetry"
)

const (
	// concurrencyDefault lets other aggregates go on beside a slow one.
	concurrencyDefault = 8
	// timeoutDefault frees the slot of a call that hangs.
	timeoutDefault = time.Minute
	// shutdownTimeoutDefault and cleanupMax together stay below the 30 seconds that Kubernetes gives a pod.
	shutdownTimeoutDefault  = 20 * time.Second
	pollIntervalDefault     = 500 * time.Millisecond
	statementTimeoutDefault = 30 * time.Second
	warnAfterDefault        = time.Minute
	// listBatchDefault spreads the cost of a lease, and keeps the repeat after a failure short.
	listBatchDefault = 100
	// batchMax is the limit of the SQL procedure dispatch_leases.
	batchMax = 10_000
)

// ConsumerConfig holds a consumer's settings. The zero value of each field selects its default. Further settings are
// methods, such as [Consumer.SetTimeout].
type ConsumerConfig struct {
	_ struct{} // literals must name their fields, so that a later release can add one

	// Concurrency is the number of handlers that run at once. The default is 8, or fewer if the pool is small: the
	// consumers of a pool leave one connection free, and divide the others among themselves. The pool does not limit a
	// consumer whose handlers all run without a transaction.
	Concurrency int
	// Batch is the number of events that share a transaction, up to 10,000. The default is 1. A batch is much faster,
	// but its slowest event delays the others. If it fails, its events run alone, and none has used an attempt.
	//
	// With [HandleBatch], Batch is the most events in one list, and the default is 100.
	Batch int
	// PollInterval is the longest time between two looks at an empty queue. The default is 500 ms.
	PollInterval time.Duration
	// DisableListen saves the further connection on which pgx waits for notifications. Behind a pooler, a consumer
	// only polls even without this setting. See [Consumer.SetOwnSession].
	DisableListen bool
	// Retry replaces single settings of the retry policy that the database stores. If nothing sets that policy, an
	// event gets 300 attempts, in about a day.
	Retry RetryPolicy
	// Rate is the most events per second, minute or hour that all workers of the consumer start together, such as
	// "14/s", "3000/m" or "500/h". A retry counts like any other call. The database validates the value when a run
	// starts.
	Rate string
	// Order is [OrderArrival] by default. The worker that has started last decides for all workers of the consumer,
	// unless a configuration file or a migration has set the order.
	Order Order
}

// Consumer applies the events that it has handlers for: each once, and in order per aggregate. It ignores all other
// event types. Make one with [Client.NewConsumer], and add all handlers, middleware and settings before calling
// [Consumer.Run].
//
// Each call of Run is a worker. You can run any number of workers, in any number of processes.
type Consumer[Tx any] struct {
	client     *Client[Tx]
	consumer   string
	config     ConsumerConfig
	handlers   map[route]registration[Tx]
	fallback   registration[Tx]
	middleware []Middleware[Tx]
	// hasOwnMiddleware means that the application has added middleware of either kind. An observer does not count.
	hasOwnMiddleware bool

	// listHandler is nil unless the consumer's only handler takes a list.
	listHandler func(context.Context, Tx, []Received[Typed]) error
	observers   []telemetry.Observer

	// adaptsToPool means that config.Concurrency is the default, which a small pool reduces.
	adaptsToPool     bool
	hasTransactional bool

	// An external handler is one without a transaction.
	hasExternal        bool
	externalMiddleware []func(HandlerWithoutTransaction) HandlerWithoutTransaction

	workerName       string
	ownSession       bool
	timeout          time.Duration
	statementTimeout time.Duration
	warnAfter        time.Duration
	shutdownTimeout  time.Duration
}

// NewConsumer returns a consumer that is safe without further settings. It does not connect. config may be nil.
//
//	consumer := pb.NewConsumer("billing", nil)
//	postbox.Handle(consumer, bill)
//	err := consumer.Run(context.Background())
//
// A handler fails if it commits its transaction, or writes beside it. A handler times out after 60 seconds, and a
// shutdown after 20. [Consumer.Run] says when the consumer stops on a signal.
func (c *Client[Tx]) NewConsumer(name string, config *ConsumerConfig) *Consumer[Tx] {
	settings := *cmp.Or(config, &ConsumerConfig{})
	adaptsToPool := settings.Concurrency <= 0

	if adaptsToPool {
		settings.Concurrency = concurrencyDefault
	}
	settings.Batch = min(max(settings.Batch, 0), batchMax)
	settings.PollInterval = max(cmp.Or(settings.PollInterval, pollIntervalDefault), idleMin)

	host, _ := os.Hostname() // the name is only a label
	return &Consumer[Tx]{
		client:           c,
		consumer:         name,
		config:           settings,
		handlers:         map[route]registration[Tx]{},
		adaptsToPool:     adaptsToPool,
		workerName:       fmt.Sprintf("%s:%d", host, os.Getpid()),
		timeout:          timeoutDefault,
		statementTimeout: statementTimeoutDefault,
		warnAfter:        warnAfterDefault,
		shutdownTimeout:  shutdownTimeoutDefault,
	}
}

// Consumer returns the consumer's name.
func (c *Consumer[Tx]) Consumer() string { return c.consumer }

// SetName sets the name under which operators see the worker. The default is HOST:PID.
func (c *Consumer[Tx]) SetName(name string) { c.workerName = storable(name) }

// SetOwnSession states that every connection has a server session of its own, so that the worker also listens behind a
// pooler in session mode. Never set it for a pooler in transaction mode. By default, a worker listens only on a direct
// connection. [ConsumerConfig.DisableListen] takes precedence.
func (c *Consumer[Tx]) SetOwnSession(ownSession bool) { c.ownSession = ownSession }

// SetTimeout limits the time that the handlers of one transaction may take. Their context then ends, their transaction
// is rolled back, and the event uses an attempt. Zero selects the default of 60 seconds. A negative value removes the
// limit.
func (c *Consumer[Tx]) SetTimeout(timeout time.Duration) {
	c.timeout = max(cmp.Or(timeout, timeoutDefault), 0)
}

// SetStatementTimeout limits each of the worker's own statements, and its wait for a connection. It does not limit a
// handler's statements. Zero or less selects the default of 30 seconds.
func (c *Consumer[Tx]) SetStatementTimeout(timeout time.Duration) {
	c.statementTimeout = cmp.Or(max(timeout, 0), statementTimeoutDefault)
}

// SetWarnAfter sets the time after which a running handler is logged. Zero or less selects the default of 60 seconds.
func (c *Consumer[Tx]) SetWarnAfter(delay time.Duration) {
	c.warnAfter = cmp.Or(max(delay, 0), warnAfterDefault)
}

// SetShutdownTimeout sets how long a stopping worker waits before it cancels its handlers, which uses no attempt. The
// worker returns at most five seconds later. Zero selects the default of 20 seconds. A negative value removes the
// limit.
func (c *Consumer[Tx]) SetShutdownTimeout(timeout time.Duration) {
	c.shutdownTimeout = max(cmp.Or(timeout, shutdownTimeoutDefault), 0)
}

// Run applies events until ctx ends. It then lets the running handlers finish, and returns nil. See
// [Consumer.SetShutdownTimeout]. It needs a handler, a pool, and PostgreSQL or MySQL. If a handler has a transaction, a
// pgx pool must have postbox's tracer, which postboxpgx.NewPool adds.
//
// Run first stores the consumer in the database, with the event types that have a handler. A type stays listed until
// "postbox consumers remove NAME --type TYPE" removes it. While no worker has a handler for a listed type, its events
// wait, and step aside after five minutes. They return when a worker has a handler.
//
// On the main goroutine, with a context that cannot end such as [context.Background], Run also stops on SIGTERM and
// SIGINT. It then stops the program's other consumers that have such a context, and waits for them. In every other
// case, Run leaves signals to the program.
//
// Run waits out a database outage. If the queue is missing or older than the library, Run logs that, and waits for
// `postbox migrate`. It returns an error if a privilege is missing, or if the consumer's name, an event type, the
// retry policy, the rate or the order is invalid (PB012).
func (c *Consumer[Tx]) Run(ctx context.Context) error {
	return signals.Run(ctx, func(ctx context.Context) error { return c.runUntil(ctx, untilStopped) })
}

// RunUntilEmpty is [Consumer.Run] for tests and cron jobs. It also returns once no event is due, so dead events and
// those that wait for a retry stay in the queue. It first waits until the relay has delivered the events that were
// committed before the call.
//
// RunUntilEmpty returns a [*PausedError] if a handler has paused the consumer, and an [*ObstacleError] if those events
// cannot reach it, as when no relay runs. It returns [ErrNotInstalled] if the queue is missing or older than the
// library, and the driver's error after an outage as long as the statement timeout.
//
// RunUntilEmpty never catches a signal, because its caller would take the return for an empty queue, and go on.
func (c *Consumer[Tx]) RunUntilEmpty(ctx context.Context) error { return c.runUntil(ctx, untilEmpty) }
