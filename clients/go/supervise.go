package postbox

// This file calls a lease's handlers. They get a goroutine of their own, so that their slot can go on without them.

import (
	"context"
	"runtime/debug"
	"time"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

type handlerResult struct {
	// err is the handler's error, or the reason for cancelling it.
	err error
	// misuse is the error of revoking the handle.
	misuse error
	// cancel ends the context of a handler that is still running. It is nil if the handler has returned.
	cancel context.CancelCauseFunc
}

// newContext returns a context that outlives a handler that returns, which may have passed it to background work.
func (a *attempt[Tx]) newContext() (context.Context, context.CancelCauseFunc) {
	return context.WithCancelCause(context.WithoutCancel(a.ctx))
}

// callInTransaction lends the transaction to the handlers, and then revokes their handle.
func (a *attempt[Tx]) callInTransaction() handlerResult {
	ctx, cancel := a.newContext()
	ctx, handle, scope := a.lendInScope(ctx, a.firstID, a.conn.Lend)

	call := a.callEach
	if a.takesLists() {
		call = a.callLists
	}

	isRunning, err := a.supervise(func() error { return call(ctx, handle.Tx, scope) })
	result := handlerResult{err: err, misuse: handle.Revoke(isRunning)}
	endRepeat(scope) // a cancelled handler may never return

	// A cancelled handler keeps its scope, because the retry would repeat what it goes on to write.
	if isRunning {
		result.cancel = cancel
	} else if refusal := scope.Close(); refusal != nil && !isConflict(err) {
		result.err = refusal
	}

	if !isRunning && inspect.IsRolledBack(result.misuse) {
		result.err = result.misuse // the handler's error may have lost this cause
	}
	return result
}

// callEach calls the handler of each event.
func (a *attempt[Tx]) callEach(ctx context.Context, tx Tx, scope *adapter.Scope) error {
	for _, message := range a.lease.messages {
		a.setCurrent(message)

		err := callMarked(scope, a.lease.isRepeat(message), func() error { return a.handler(ctx, tx, message) })
		if err != nil || ctx.Err() != nil {
			return err
		}
	}
	return nil
}

// callLists calls the handler that takes a list. A lease on MySQL can mix repeats and first deliveries, and only the latter
// may publish, so each run of adjacent events of one kind gets a call of its own.
func (a *attempt[Tx]) callLists(ctx context.Context, tx Tx, scope *adapter.Scope) error {
	rest, err := a.decodeList(a.lease.messages)
	if err != nil {
		return err
	}

	for len(rest) > 0 {
		isRepeat := a.lease.isRepeat(rest[0].Message)
		length := 1
		for length < len(rest) && a.lease.isRepeat(rest[length].Message) == isRepeat {
			length++
		}

		err := callMarked(scope, isRepeat, func() error { return a.callList(ctx, tx, rest[:length]) })
		if err != nil || ctx.Err() != nil {
			return err
		}
		rest = rest[length:]
	}
	return nil
}

// supervise returns the handlers' error, or the reason for cancelling one that is still running.
func (a *attempt[Tx]) supervise(callHandlers func() error) (isRunning bool, err error) {
	now := time.Now()
	a.lease.calledAt.Store(&now)
	defer a.lease.calledAt.Store(nil)

	returned := make(chan error, 1)
	go callGuarded(callHandlers, returned)

	var timeout <-chan time.Time
	if a.timeout > 0 {
		timeout = time.After(a.timeout)
	}
	warning := time.After(a.warnAfter)

	for {
		var expiry <-chan time.Time
		if a.lease.isExternal { // no lock protects its lease
			expiry = time.After(a.safeFor())
		}

		var reason error
		select {
		case err := <-returned:
			a.noticePause(err)
			return false, err
		case <-warning:
			a.report("the handler is still running", "after", a.warnAfter)
		case <-a.lease.lost:
			reason = errLost
		case <-expiry:
			if a.safeFor() <= 0 {
				a.report("no heartbeat has reached the database, so the handler is cancelled")
				reason = errUnconfirmed
			}
		case <-timeout:
			reason = timeoutError(a.timeout)
		case <-a.cancelling:
			a.report("the shutdown's deadline has passed, so the handler is cancelled")
			reason = errShutdown
		}

		if reason != nil && len(returned) == 0 { // a handler that has returned is not cancelled
			return true, reason
		}
	}
}

// callGuarded sends an error even if the call panics or ends its goroutine.
func callGuarded(call func() error, returned chan<- error) {
	err := errGoexit // stays if the call neither returns nor panics
	defer func() {
		if value := recover(); value != nil {
			err = &panicError{text: inspect.Text(value), stack: string(debug.Stack())}
		}
		returned <- err
	}()

	err = call()
}
