package postbox

// This file starts and stops a worker, which is one run of a consumer. Its dispatcher (dispatcher.go) takes leases.
// Each lease gets a slot (slot.go), in which its handlers run under supervision (supervise.go).

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"postbox/internal/adapter"
)

const (
	// idleMin is the first of a series of waits that double.
	idleMin = 10 * time.Millisecond
	// reconnectDelay is the longest wait after the database has failed.
	reconnectDelay = time.Second
	// cleanupMax is the time to record the cancelled handlers' outcomes and to leave the queue.
	cleanupMax = 5 * time.Second
	// listenPoolMin is the smallest pool whose owner can be expected to spare a connection for notifications.
	listenPoolMin = 3
)

type runMode int

const (
	untilStopped runMode = iota
	untilEmpty
)

// run is what the dispatcher and the slots share.
type run[Tx any] struct {
	*Consumer[Tx]
	id              string
	queue           queueDialect
	pool            adapter.Pool[Tx]
	handler         Handler[Tx]
	externalHandler func(context.Context, []*Message) error
	held            held
	wakes           chan struct{}
	commits         chan struct{}
	isListening     atomic.Bool
	failure         atomic.Pointer[error]
	paused          atomic.Pointer[PausedError]
	failureLog      failureLog
	// borrowed counts the connections that the slots have.
	borrowed        atomic.Int64
	hasWarnedOfPool atomic.Bool
	serverLimit     serverLimit
	// safeUntil is when the leases can expire, unless another heartbeat arrives.
	safeUntil atomic.Pointer[time.Time]

	// A shutdown has three phases. When stopping ends, no further lease starts. When cancelling is closed, the
	// handlers are cancelled. When ctx ends, so do the worker's own statements.
	stopping   context.Context
	stop       context.CancelFunc
	cancelling chan struct{}
	ctx        context.Context
}

func (c *Consumer[Tx]) runUntil(ctx context.Context, mode runMode) error {
	r, err := c.newRun()
	if err == nil {
		err = r.work(ctx, mode)
	}

	if err != nil { // nobody may be reading a goroutine's result
		c.logger().ErrorContext(ctx, "postbox: the worker has stopped", "error", err)
		return err
	}

	if paused := r.paused.Load(); paused != nil { // the database has sent a warning about it
		return paused
	}
	return nil
}

func (c *Consumer[Tx]) newRun() (*run[Tx], error) {
	queue, hasQueue := c.client.dialect.(queueDialect)
	pool := c.client.driver.Pool()
	switch {
	case !hasQueue:
		return nil, fmt.Errorf("postbox: a consumer needs PostgreSQL or MySQL: %w", errors.ErrUnsupported)
	case pool == nil:
		return nil, errors.New("postbox: a consumer needs a pool; hint: pass one to the driver")
	}
	if err := c.checkHandlers(); err != nil {
		return nil, err
	}

	return &run[Tx]{
		Consumer:        c,
		id:              newUUID(),
		queue:           queue,
		pool:            pool,
		handler:         c.chain(),
		externalHandler: c.externalChain(),
		held:            held{slots: c.config.Concurrency, running: map[string]timedLease{}},
		failureLog:      failureLog{logger: c.logger, consumer: c.consumer},
		wakes:           make(chan struct{}, 1),
		commits:         make(chan struct{}, 1),
		cancelling:      make(chan struct{}),
	}, nil
}

// checkHandlers returns the reason why the consumer cannot start with its handlers.
func (c *Consumer[Tx]) checkHandlers() error {
	pool, needsGuard := c.client.driver.Pool().(adapter.Guarded)

	switch {
	case len(c.handlers) == 0 && !c.fallback.isSet():
		return errors.New("postbox: the consumer has no handler; hint: register one")
	case c.hasExternal && !c.takesLists() && c.config.Batch > 1:
		const problem = "postbox: Batch is %d, but a handler has no transaction to share; hint: set Batch to 1"
		return fmt.Errorf(problem, c.config.Batch)
	case c.hasTransactional && needsGuard:
		return pool.CheckGuard()
	default:
		return nil
	}
}

func (r *run[Tx]) work(ctx context.Context, mode runMode) error {
	if r.sharesPool() {
		r.addSharers(1)
		defer r.addSharers(-1)
	}

	var abandon context.CancelFunc
	r.ctx, abandon = context.WithCancel(context.WithoutCancel(ctx))
	defer abandon()
	r.stopping, r.stop = context.WithCancel(ctx)

	done := make(chan struct{})
	go func() {
		defer close(done)
		var tasks sync.WaitGroup
		tasks.Go(r.listen)
		tasks.Go((&dispatcher[Tx]{run: r, mode: mode, answeredAt: time.Now()}).loop)
		tasks.Wait()
	}()

	<-r.stopping.Done()
	r.shutDown(done)
	r.failureLog.flush(r.ctx, time.Now())
	if leases := r.held.describe(false, time.Now()).Done; len(leases) > 0 {
		r.warn("could not report that handlers have succeeded, so their events may run again", "leases", leases)
	}

	if failure := r.failure.Load(); failure != nil {
		return r.client.explain(*failure, "queue")
	}
	return nil
}

func (r *run[Tx]) shutDown(done <-chan struct{}) {
	r.wake()
	if r.shutdownTimeout == 0 {
		<-done
		return
	}
	if pause(r.ctx, r.shutdownTimeout, done) {
		return
	}

	close(r.cancelling)
	if !pause(r.ctx, cleanupMax, done) {
		r.warn("the database did not answer during the shutdown; the worker's leases will expire")
	}
}

func (r *run[Tx]) isStopping() bool { return r.stopping.Err() != nil }

// fail stops the worker, which returns the first such error.
func (r *run[Tx]) fail(err error) {
	r.failure.CompareAndSwap(nil, &err)
	r.stop()
}

// wake ends the dispatcher's wait.
func (r *run[Tx]) wake() { signal(r.wakes) }

// signal never waits. The channel has room for one value.
func signal(channel chan<- struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

func (r *run[Tx]) listen() {
	listener, ok := r.pool.(adapter.Listener)
	if !ok || r.config.DisableListen || r.pool.Size() < listenPoolMin {
		return
	}

	subscription := adapter.Subscription{Channel: "postbox_queue", Timeout: r.statementTimeout, OwnSession: r.ownSession}
	subscription.Started = func() { r.setListening(true) }

	for !r.isStopping() {
		err := r.serverLimit.whileAbsent(r.stopping, func(ctx context.Context) error {
			return listener.Listen(ctx, subscription, func(consumer string) {
				if consumer == r.consumer {
					r.wake()
				}
			})
		})
		r.setListening(false)

		if errors.Is(err, adapter.ErrNotDirect) {
			r.logger().InfoContext(r.ctx, "postbox: the worker polls and does not listen, because its connection is not "+
				"direct; hint: call SetOwnSession(true) only if every connection has a server session of its own, as in "+
				"session pooling")
			return
		}

		// Other errors need no report: the dispatcher polls meanwhile, and logs a database that is unavailable.
		pause(r.stopping, reconnectDelay, nil)
	}
}

// setListening wakes the dispatcher after a change, because a notification may have been missed.
func (r *run[Tx]) setListening(isListening bool) {
	if r.isListening.Swap(isListening) != isListening {
		r.wake()
	}
}

// pause reports whether wake has ended the wait.
func pause(ctx context.Context, duration time.Duration, wake <-chan struct{}) bool {
	select {
	case <-wake:
		return true
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return false
}

func (c *Consumer[Tx]) logger() *slog.Logger { return c.client.logger().With("consumer", c.consumer) }

func (r *run[Tx]) warn(message string, args ...any) {
	r.logger().WarnContext(r.ctx, "postbox: "+message, args...)
}
