package postbox

// This file describes a failure to the database, which decides the lease's outcome.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"postbox/internal/inspect"
)

// failureKind is an argument of the SQL procedure fail_lease, whose comment explains each value.
type failureKind string

const (
	kindNotBegun  failureKind = "not_begun"
	kindEnded     failureKind = "ended"
	kindLater     failureKind = "later"
	kindPause     failureKind = "pause"
	kindPermanent failureKind = "permanent"
	kindUnhandled failureKind = "unhandled"
	kindError     failureKind = "error"
	kindExternal  failureKind = "external"
)

// These outcomes of fail_lease change what the worker logs. The comment of the SQL procedure end_lease explains them.
const (
	outcomeDeferred = "deferred"
	outcomeEnded    = "ended"
)

const (
	// reasonCharsMax is what the queue stores of an error to which it adds a note.
	reasonCharsMax = 3_700
	framesCharsMax = 2_700
)

// stackFrame matches a function's line and its file's line.
var stackFrame = regexp.MustCompile(`\n.+\n\t.+:\d+.*`)

// verdict is the result of fail_lease.
type verdict struct {
	outcome string
	note    sql.NullString
	isDead  bool
}

var (
	errAborted  = errors.New("the handler ignored an error that aborted its transaction; hint: use a savepoint")
	errLost     = errors.New("the handler has lost its transaction or its lease")
	errShutdown = errors.New("the worker shut down before the handler returned")
	errGoexit   = errors.New("the handler called runtime.Goexit")
)

func timeoutError(timeout time.Duration) error {
	return fmt.Errorf("the handler exceeded its timeout of %v: %w", timeout, context.DeadlineExceeded)
}

type panicError struct {
	text  string
	stack string
}

func (e *panicError) Error() string { return "the handler panicked: " + e.text }

func withStack(cause error) string {
	if panicked, ok := cause.(*panicError); ok {
		return panicked.Error() + "\n" + panicked.stack
	}
	return inspect.Details(cause)
}

// stackOf returns what withStack adds to the error's text, which is often nothing.
func stackOf(cause error) string { return strings.TrimPrefix(withStack(cause), inspect.Text(cause)) }

type unhandledError struct{ route }

func (e unhandledError) Error() string {
	const problem = "postbox: no handler for %q version %d; hint: register one, and retry the event if it is dead"
	return fmt.Sprintf(problem, e.eventType, e.version)
}

// ending describes a lease whose events were not applied.
type ending struct {
	kind  failureKind
	delay time.Duration
	cause error
	// rollback is the number of the error with which MySQL rolled the transaction back, if cause does not show that.
	rollback uint64
}

// isHandlerFailure is false if the handler has not begun, has asked to wait, or was cancelled by the shutdown.
func (e *ending) isHandlerFailure() bool {
	return e.kind != kindNotBegun && e.kind != kindLater && e.kind != kindPause
}

// code returns the SQLSTATE and MySQL's error number, with which the database chooses the outcome. After [Later] or
// [PauseConsumer], it returns the event's id instead, so that only this event of a batch is put back.
func (e *ending) code(eventID string) (code string, number uint64) {
	switch {
	case e.kind == kindPause, e.kind == kindLater && e.cause != errShutdown:
		return eventID, 0
	case e.rollback != 0 && e.kind != kindLater:
		return "", e.rollback
	default:
		return inspect.ServerCode(e.cause)
	}
}

// endingOf classifies a failure after which the transaction is not known to have ended early.
func endingOf(cause error) *ending {
	pause, _ := inspect.As[*PauseConsumerError](cause)
	later, _ := inspect.As[*LaterError](cause)
	_, isPermanent := inspect.As[*PermanentError](cause)
	_, isUnhandled := cause.(unhandledError)

	switch {
	case pause != nil:
		return &ending{kind: kindPause, delay: pause.Delay, cause: pause}
	case later != nil:
		return &ending{kind: kindLater, delay: later.Delay, cause: cause}
	case cause == errShutdown:
		return &ending{kind: kindLater, cause: cause}
	case isPermanent:
		return &ending{kind: kindPermanent, cause: cause}
	case isUnhandled:
		return &ending{kind: kindUnhandled, cause: cause}
	default:
		return &ending{kind: kindError, cause: cause}
	}
}

// reason is the text that the queue stores: the message, shortened to leave room for the innermost frames. The
// reason for a pause has no frames, because operators read it in `postbox status`.
func (e *ending) reason() string {
	message := inspect.Text(e.cause)

	stack := ""
	if e.kind != kindPause {
		stack = stackOf(e.cause)
	}

	frames := ""
	for _, frame := range stackFrame.FindAllString(stack, -1) {
		if strings.HasPrefix(frame, "\npanic(") {
			frames = "" // the frames so far are those of the recovery
		} else if len(frames)+len(frame) <= framesCharsMax {
			frames += frame
		}
	}
	return fmt.Sprintf("%.*s%s", reasonCharsMax-len(frames), storable(message), storable(frames))
}

// storable replaces what the database would refuse as text.
func storable(text string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(text, "\uFFFD"), "\x00", `\0`)
}
