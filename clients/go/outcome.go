package postbox

// This file decides how a lease ends after a failure.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

const (
	// conflictDelay is the wait after a failure that is not the event's fault.
	conflictDelay = 20 * time.Millisecond
	// delayMax is the longest delay that the queue accepts.
	delayMax = 30 * 24 * time.Hour
)

// outcome is an argument of the SQL procedure end_lease, whose comment explains each value.
type outcome string

const (
	outcomeFailed    outcome = "failed"
	outcomeDeferred  outcome = "deferred"
	outcomeDead      outcome = "dead"
	outcomeUnhandled outcome = "unhandled"
	outcomeEnded     outcome = "ended"
)

var (
	errAborted  = errors.New("the handler ignored an error that aborted its transaction; hint: use a savepoint")
	errLost     = errors.New("the handler has lost its transaction")
	errShutdown = errors.New("the worker shut down before the handler returned")
	errGoexit   = errors.New("the handler called runtime.Goexit")
)

func timeoutError(timeout time.Duration) error {
	return fmt.Errorf("the handler exceeded its timeout of %v: %w", timeout, context.DeadlineExceeded)
}

type unhandledError route

func (e unhandledError) Error() string {
	const problem = "postbox: no handler for %q version %d; hint: register one, " +
		"or ignore other types with `worker.Declare(nil)`, and retry the event if it is dead"
	return fmt.Sprintf(problem, e.eventType, e.version)
}

// ending describes a lease whose events were not applied.
type ending struct {
	outcome outcome
	delay   time.Duration
	cause   error
}

// endingOf classifies a failure after which the transaction is not known to have ended early.
func endingOf(cause error) *ending {
	var later *LaterError
	_, isUnhandled := cause.(unhandledError)

	switch {
	case isConflict(cause):
		return &ending{outcome: outcomeDeferred, delay: conflictDelay, cause: cause}
	case errors.As(cause, &later) && later != nil:
		return &ending{outcome: outcomeDeferred, delay: min(max(later.Delay, 0), delayMax), cause: cause}
	case cause == errShutdown:
		return &ending{outcome: outcomeDeferred, cause: cause}
	case errors.As(cause, new(*PermanentError)):
		return &ending{outcome: outcomeDead, cause: cause}
	case isUnhandled:
		return &ending{outcome: outcomeUnhandled, cause: cause}
	default:
		return &ending{outcome: outcomeFailed, cause: cause}
	}
}

// reason uses Sprintf, which survives a nil pointer in an error.
func (e *ending) reason() string { return storable(fmt.Sprintf("%.4000v", e.cause)) }

// storable replaces what the database would refuse as text.
func storable(text string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(text, "\uFFFD"), "\x00", `\0`)
}
