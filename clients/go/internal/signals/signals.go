// Package signals stops consumers on SIGTERM and SIGINT, in a program that has no other way to stop them.
//
// Catching a signal suppresses the program's default exit, and Go does not show whether other code catches it too. So
// only a consumer that blocks the main goroutine catches signals: its return lets the program end.
package signals

import (
	"bytes"
	"context"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"sync"
	"syscall"
)

// consumer is a call of Run whose context cannot end.
type consumer struct {
	stop context.CancelFunc
	done chan struct{}
}

// running is global, because a signal is meant for the whole process.
var running = struct {
	sync.Mutex
	consumers map[*consumer]bool
	// isStopping lasts from a signal until the call on the main goroutine returns.
	isStopping bool
}{consumers: map[*consumer]bool{}}

// Run calls run. If ctx can end, the caller decides when to stop, and run gets ctx itself. Otherwise run gets a context
// that ends when the consumer on the main goroutine catches a signal.
func Run(ctx context.Context, run func(context.Context) error) error {
	if ctx.Done() != nil {
		return run(ctx)
	}

	if isMainGoroutine() {
		release := catch()
		defer release()
	}

	ctx, leave := join(ctx)
	defer leave()

	return run(ctx)
}

func isMainGoroutine() bool {
	var trace [32]byte
	length := runtime.Stack(trace[:], false)

	return bytes.HasPrefix(trace[:length], []byte("goroutine 1 "))
}

// catch stops all consumers at the first signal. A second signal has its usual effect.
func catch() (release func()) {
	caught := make(chan os.Signal, 1)

	// A shell starts background jobs with SIGINT ignored, and Notify would undo that.
	for _, wanted := range slices.DeleteFunc([]os.Signal{syscall.SIGTERM, os.Interrupt}, signal.Ignored) {
		signal.Notify(caught, wanted)
	}

	var watcher sync.WaitGroup
	watcher.Go(func() {
		if _, isCaught := <-caught; isCaught {
			signal.Stop(caught)
			stopAll()
		}
	})

	// The program may exit after release, so release waits for the consumers on other goroutines.
	return func() {
		signal.Stop(caught)
		close(caught)
		watcher.Wait()

		running.Lock()
		defer running.Unlock()
		running.isStopping = false
	}
}

// join adds a consumer to those that a signal stops.
func join(parent context.Context) (ctx context.Context, leave func()) {
	ctx, stop := context.WithCancel(parent)
	own := &consumer{stop: stop, done: make(chan struct{})}

	running.Lock()
	defer running.Unlock()

	running.consumers[own] = true
	if running.isStopping {
		stop()
	}

	return ctx, func() {
		running.Lock()
		defer running.Unlock()

		delete(running.consumers, own)
		stop()
		close(own.done)
	}
}

// stopAll returns once the consumers have returned.
func stopAll() {
	var stopped []*consumer

	running.Lock()
	running.isStopping = true
	for each := range running.consumers {
		each.stop()
		stopped = append(stopped, each)
	}
	running.Unlock()

	for _, each := range stopped {
		<-each.done
	}
}
