package postbox

// This file calls a lease's handlers. They get a goroutine of their own, so that their slot can go on without them.

import (
	"context"
	"fmt"
	"runtime/debug"
	"time"
)

// checkInterval is how often the worker looks whether a long handler still has its transaction.
const checkInterval = 2 * time.Second

type handlerResult struct {
	// err is the handler's error, or the reason for cancelling it.
	err error
	// misuse is the error of revoking the handle.
	misuse error
	// cancel ends the context of a handler that is still running. It is nil if the handler has returned.
	cancel context.CancelCauseFunc
}

// supervise returns when the handlers have ended or must be cancelled. Their handle is then revoked.
func (a *attempt[Tx]) supervise() handlerResult {
	// The context outlives a handler that returns, which may have passed it to background work.
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(a.ctx))
	handle := a.conn.Lend(ctx)
	abort := func(reason error) handlerResult {
		return handlerResult{err: reason, misuse: handle.Revoke(true), cancel: cancel}
	}

	returned := make(chan error, 1)
	go a.callHandlers(ctx, handle.Tx, returned)

	var timeout <-chan time.Time
	if a.timeout > 0 {
		timeout = time.After(a.timeout)
	}
	warning := time.After(a.warnAfter)
	check := time.After(checkInterval)
	checked := make(chan bool, 1)

	for {
		var reason error
		select {
		case err := <-returned:
			return handlerResult{err: err, misuse: handle.Revoke(false)}
		case <-warning:
			a.report("the handler is still running", "after", a.warnAfter)
		case <-check:
			go func() { checked <- a.isLost() }()
		case isLost := <-checked:
			check = time.After(checkInterval)
			if isLost {
				reason = errLost
			}
		case <-timeout:
			reason = timeoutError(a.timeout)
		case <-a.cancelling:
			a.report("the shutdown's deadline has passed, so the handler is cancelled")
			reason = errShutdown
		}

		if reason != nil && len(returned) == 0 { // a handler that has returned is not cancelled
			return abort(reason)
		}
	}
}

func (a *attempt[Tx]) callHandlers(ctx context.Context, tx Tx, returned chan<- error) {
	var err error
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("the handler panicked: %v\n%s", value, debug.Stack())
		}
		returned <- err
	}()

	for _, message := range a.lease.messages {
		a.currentID.Store(message.ID)
		err = errGoexit // stays if the handler neither returns nor panics
		err = a.handler(ctx, tx, message)
		if err != nil || ctx.Err() != nil {
			return
		}
	}
}

func (a *attempt[Tx]) isLost() bool {
	if !a.lease.isGuarded {
		return false
	}

	isLost, _ := a.ask(a.queue.checkLease(a.lease)) // the dispatcher reports an outage
	return isLost
}
