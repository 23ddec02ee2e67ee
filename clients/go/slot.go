package postbox

// This file runs one lease after another: it begins the transaction, and commits it or records the failure.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

// cancelledProbeMax is short, because the probe could wait behind a statement of the cancelled handler.
const cancelledProbeMax = time.Second

// fillSlots starts a goroutine for each waiting lease that has a free slot.
func (r *run[Tx]) fillSlots() {
	for l := r.nextLease(); l != nil; l = r.nextLease() {
		go r.occupySlot(l)
	}
}

func (r *run[Tx]) nextLease() *lease { return r.held.start(r.isStopping(), time.Now()) }

func (r *run[Tx]) occupySlot(l *lease) {
	for l != nil {
		a := &attempt[Tx]{run: r, lease: l, firstID: l.messages[0].ID}
		a.setCurrent(l.messages[0])
		rest, hasCommitted := a.handle()
		if a.isPausing {
			r.held.endPause()
		}
		r.held.finish(l, rest, time.Now())

		l = r.nextLease()
		if hasCommitted {
			signal(r.commits)
		} else {
			r.wake()
		}
	}
}

// attempt is the work on one lease. Its steps return nil after a success, or if they skip the lease and borrow nothing.
type attempt[Tx any] struct {
	*run[Tx]
	lease   *lease
	firstID string
	// current is the event whose handler was called last, or the first event of a list.
	current atomic.Pointer[Message]
	conn    adapter.Conn[Tx]
	// isReusable means that the server has confirmed the transaction's end, and that the connection is healthy.
	isReusable bool
	// isPausing means that the handler has asked for a pause.
	isPausing bool
}

// setCurrent makes a copy, because a handler can change its message.
func (a *attempt[Tx]) setCurrent(message *Message) {
	original := *message
	a.current.Store(&original)
}

func (a *attempt[Tx]) handle() (rest remainder, hasCommitted bool) {
	work := a.applyInTurn
	if a.lease.isExternal {
		work = a.callExternal
	}

	switch failure := work(); {
	case failure != nil:
		return a.record(failure), false
	case a.lease.isExternal:
		return successToReport, false
	case a.conn == nil:
		return stillToRun, false
	default:
		return nothingToReport, true
	}
}

func (a *attempt[Tx]) apply() *ending {
	conn, err := a.borrowForSlot()
	if isServerFull(err) {
		return nil // the lease waits for a slot that has a connection
	}
	if err != nil {
		return a.notBegun(err)
	}
	if a.held.isWithdrawn(a.lease) { // a pause began while the slot waited for its connection
		conn.Release()
		return nil
	}

	a.conn = conn
	a.borrowed.Add(1)
	defer a.release()

	if err := a.begin(); err != nil {
		return a.notBegun(err)
	}

	result := a.callInTransaction()
	failure := cmp.Or(result.err, result.misuse)
	switch {
	case failure == nil:
		return a.commit()
	case result.cancel == nil && !errors.Is(result.misuse, adapter.ErrBusy):
		return a.undo(failure)
	default:
		return a.abandon(result, failure)
	}
}

// abandon gives up on a handler or a statement that is still running.
func (a *attempt[Tx]) abandon(result handlerResult, failure error) *ending {
	timeout := cancelledProbeMax
	if failure == errLost {
		// The handler may be writing outside its transaction. Its signal would close the connection before the probe.
		timeout = a.statementTimeout
		defer result.cancel(failure)
	} else if result.cancel != nil {
		result.cancel(failure)
	}

	switch {
	case result.misuse == adapter.ErrBusyOutside:
		return &ending{kind: kindEnded, cause: failure}
	case errors.Is(result.misuse, adapter.ErrBusy):
		return endingOf(failure)
	default:
		ending, _ := a.probe(failure, timeout)
		return ending
	}
}

func (a *attempt[Tx]) begin() error {
	ctx, cancel := context.WithTimeout(a.ctx, a.statementTimeout)
	defer cancel()

	return a.conn.Begin(ctx, a.queue.beginLease(a.lease.id)...)
}

func (a *attempt[Tx]) notBegun(err error) *ending {
	switch {
	case isFatal(err):
		a.fail(err)
	case isConflict(err) && a.conn != nil:
		a.rollBack()
	default:
		a.report("cannot begin the transaction", "error", err)
	}

	cause := fmt.Errorf("cannot begin the transaction: %w", err)
	return &ending{kind: kindNotBegun, cause: cause}
}

func (a *attempt[Tx]) commit() *ending {
	ctx, cancel := context.WithTimeout(a.ctx, a.statementTimeout)
	defer cancel()

	lastErrors, err := a.lastErrors(ctx)
	if err != nil {
		return endingOf(fmt.Errorf("cannot commit: %w", err))
	}

	isIntact, err := a.conn.Commit(ctx, a.queue.finishLease(a.lease.id)...)
	if hasState(err, "PB014") {
		if number := a.rollbackAmong(ctx, lastErrors); number != 0 {
			a.rollBack()
			return &ending{kind: kindError, cause: ignoredRollback(number), rollback: number}
		}
	}

	switch {
	case hasState(err, "25P02"):
		return a.undo(errAborted)
	case isConflict(err):
		a.rollBack()
		return endingOf(err)
	case isFromServer(err):
		return endingOf(err)
	case err != nil:
		return endingOf(fmt.Errorf("cannot commit: %w", err))
	}

	if !isIntact {
		a.report("the handler committed by itself, so its writes were not atomic")
	}
	a.isReusable = true
	return nil
}

func (a *attempt[Tx]) undo(failure error) *ending {
	ending, isSound := a.probe(failure, a.statementTimeout)
	if isSound && !isReadOnly(failure) {
		a.rollBack()
	}
	return ending
}

// probe looks for the savepoint, which exists only in the worker's transaction, and works even if that is aborted.
// isSound means that a rollback makes the connection reusable.
func (a *attempt[Tx]) probe(failure error, timeout time.Duration) (result *ending, isSound bool) {
	if inspect.IsRolledBack(failure) {
		return endingOf(failure), true
	}

	ctx, cancel := context.WithTimeout(a.ctx, timeout)
	defer cancel()

	result = endingOf(failure)
	lastErrors, showErr := a.lastErrors(ctx)

	_, err := a.conn.Exec(ctx, statement("ROLLBACK TO SAVEPOINT postbox_handler"))
	if !hasState(err, "3B001", "25P01") && !hasMySQLNumber(err, 1305) {
		return result, err == nil && showErr == nil
	}

	result.rollback = a.rollbackAmong(ctx, lastErrors)
	if result.rollback == 0 {
		return &ending{kind: kindEnded, cause: failure}, false
	}
	return result, true
}

func (a *attempt[Tx]) rollBack() {
	ctx, cancel := context.WithTimeout(a.ctx, a.statementTimeout)
	defer cancel()

	a.isReusable = a.conn.Rollback(ctx) == nil
}

func (a *attempt[Tx]) release() {
	if a.isReusable {
		a.conn.Release()
	} else {
		a.conn.Discard()
	}
	a.borrowed.Add(-1)
}

// record tries until the outcome is stored. Otherwise the event would run again, even if some writes have stayed.
// A stopping worker does not wait out an outage.
func (a *attempt[Tx]) record(e *ending) remainder {
	giveUpAt := time.Now().Add(cleanupMax)

	eventID := a.current.Load().ID
	if a.takesLists() { // a request to try later applies to the whole list
		eventID = ""
	}

	isLogged := false
	for wait := idleMin; ; wait = min(2*wait, reconnectDelay) {
		result, err := a.failLease(a.lease, e, eventID)
		if err == nil {
			if !isLogged || result.isDead {
				a.logOutcome(e, result)
			}
			return nothingToReport
		}

		// An outage must not keep the handler's error from the error tracker.
		if !isLogged && e.isHandlerFailure() {
			a.logFailure(e, false, a.logFields())
			isLogged = true
		}

		a.report("could not record the failure yet", "error", err, "failure", withStack(e.cause))
		if a.ctx.Err() != nil || a.isStopping() && time.Now().After(giveUpAt) {
			return failureToReport
		}
		pause(a.ctx, wait, nil)
	}
}

func (a *attempt[Tx]) logOutcome(e *ending, result verdict) {
	fields := append(a.logFields(), "outcome", result.outcome)
	switch {
	case result.note.Valid:
		fields = append(fields, "note", result.note.String)
	case result.outcome == outcomeEnded:
		fields = append(fields, "note", "the handler ended its own transaction, so check its writes")
	case result.outcome == outcomeDeferred && !result.isDead:
		return
	}

	a.logFailure(e, result.isDead, fields)
}

func (a *attempt[Tx]) logFailure(e *ending, isDead bool, fields []any) {
	next := sequelRetry
	if isDead {
		next = sequelDeath
	} else if len(a.lease.messages) > 1 {
		next = sequelSplit
	}

	a.failureLog.add(a.ctx, time.Now(), a.current.Load(), e.cause, next, fields...)
}

func (a *attempt[Tx]) report(message string, args ...any) {
	a.warn(message, append(a.logFields(), args...)...)
}

func (a *attempt[Tx]) logFields() []any {
	fields := []any{"first", a.firstID, "events", len(a.lease.messages)}
	if id := a.current.Load().ID; id != a.firstID {
		fields = append(fields, "current", id)
	}
	return fields
}
