package postbox

// This file lets a handler pause its consumer. The database keeps the pause, and held.go withdraws the leases that the
// worker has taken before it.

import (
	"time"

	"postbox/internal/inspect"
)

// PauseConsumer returns the error with which a handler stops all workers of its consumer for delay, at most 30 days.
// Return it if no event can succeed meanwhile, as when a provider is down. The event uses no attempt, and goes behind
// all due events. Handlers that are already running finish.
//
// Operators read the text of reason in `postbox status`, and can end the pause with `postbox resume`. reason may be nil.
func PauseConsumer(delay time.Duration, reason error) error {
	return &PauseConsumerError{Delay: delay, Err: reason}
}

// PauseConsumerError is the result of [PauseConsumer].
type PauseConsumerError struct {
	// Delay is the length of the pause.
	Delay time.Duration
	// Err is the reason, or nil.
	Err error
}

// Error returns the reason's text.
func (e *PauseConsumerError) Error() string {
	if e.Err == nil {
		return "a handler asked for a pause of " + e.Delay.String()
	}
	return e.Err.Error()
}

// Unwrap returns the reason.
func (e *PauseConsumerError) Unwrap() error { return e.Err }

// PausedError says that [Consumer.RunUntilEmpty] has returned because a handler has called [PauseConsumer], in this
// worker or in another. The remaining events stay in the queue for a later run.
type PausedError struct {
	// Reason is the text that the handler gave.
	Reason string
}

// Error includes the reason.
func (e *PausedError) Error() string {
	return "postbox: a handler has paused the consumer: " + e.Reason
}

// noticePause keeps further leases from starting as soon as a handler asks for a pause. The database learns of that
// pause only after the rollback.
func (a *attempt[Tx]) noticePause(err error) {
	if err == nil {
		return
	}

	if request, _ := inspect.As[*PauseConsumerError](err); request != nil {
		a.isPausing = true
		a.held.beginPause()
		a.wake()
	}
}
