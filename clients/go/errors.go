package postbox

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"postbox/internal/inspect"
)

// The kinds of [Error]. Test for them with [errors.Is].
var (
	// ErrNotInTransaction means that a call got a pool, a connection, or a transaction that has ended.
	ErrNotInTransaction = errors.New("not in a transaction")
	// ErrInvalidEvent means that an event or an aggregate breaks one of postbox's rules (PB002 to PB004, PB008).
	ErrInvalidEvent = errors.New("invalid event")
	// ErrInvalidSchedule means that the database refuses a field of a [Schedule] (PB012).
	ErrInvalidSchedule = errors.New("invalid schedule")
	// ErrPayloadTooLarge means that a payload exceeds the limit (PB001). See [Config.PayloadBytesMax].
	ErrPayloadTooLarge = errors.New("payload too large")
	// ErrSequenceConflict means that this sequence number or a greater one is already published. Retry the transaction.
	ErrSequenceConflict = errors.New("sequence conflict")
	// ErrInvalidID means that the inbox got an empty event id, or a sequence number below 1 (PB005).
	ErrInvalidID = errors.New("invalid id")
	// ErrNotInstalled means that a schema, table or function of postbox is missing, or that MySQL denies its use. The
	// error's hint names the remedy, which is usually `postbox migrate`.
	ErrNotInstalled = errors.New("not installed")
	// ErrUnknownConsumer means that a worker's consumer was removed, and could not be declared again (PB011).
	ErrUnknownConsumer = errors.New("unknown consumer")
	// ErrBadMessage means that a message cannot be decoded, or that its payload does not fit a type.
	ErrBadMessage = errors.New("bad message")
	// ErrBadSignature means that a webhook's signature is missing, wrong or too old.
	ErrBadSignature = errors.New("bad signature")
)

// Error is an error of postbox. Any other error of the database, such as a deadlock, is returned unchanged.
type Error struct {
	// Kind is one of this package's Err values.
	Kind error
	// SQLState is the database's code, or empty if there is none.
	SQLState string
	// Hint says how to fix the problem. It may be empty.
	Hint string
	// Err is the cause, such as the driver's error. It may be nil.
	Err error
}

// Error returns the kind, the cause and the hint.
func (e *Error) Error() string {
	text := fmt.Sprint("postbox: ", e.Kind)
	if e.Err != nil {
		text += ": " + e.Err.Error()
	}
	if e.Hint != "" {
		text += "; hint: " + e.Hint
	}
	return text
}

// Is reports whether target is the error's kind.
func (e *Error) Is(target error) bool { return target == e.Kind }

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// ObstacleError says that [Consumer.RunUntilEmpty] cannot apply the events that were committed before it began. For
// example, no relay runs, or the consumer is new and waits for an operator's answer.
type ObstacleError struct {
	// Text is the database's description of the obstacle, with a hint.
	Text string
}

// Error returns the text.
func (e *ObstacleError) Error() string { return e.Text }

func newError(kind error, hint, format string, args ...any) error {
	return &Error{Kind: kind, Hint: hint, Err: fmt.Errorf(format, args...)}
}

const sequenceHint = "roll back, reload the aggregate and retry"

const consumerHint = "run the consumer again, which declares it"

// explainCode types an error that has one of postbox's own SQLSTATEs.
func explainCode(err error, state string) error {
	e := &Error{SQLState: state, Err: err}
	switch state {
	case "PB001":
		e.Kind, e.Hint = ErrPayloadTooLarge, payloadHint
	case "PB002", "PB003", "PB004", "PB008":
		e.Kind = ErrInvalidEvent
	case "PB005":
		e.Kind = ErrInvalidID
	case "PB011":
		e.Kind, e.Hint = ErrUnknownConsumer, consumerHint
	default:
		return err
	}
	return e
}

func notInstalled(err error, state, part string) error {
	command := strings.TrimSuffix("postbox migrate "+part, " outbox")
	return &Error{Kind: ErrNotInstalled, SQLState: state, Hint: "run `" + command + "`", Err: err}
}

func hasState(err error, states ...string) bool {
	state, _ := inspect.ServerCode(err)
	return slices.Contains(states, state)
}

func hasMySQLNumber(err error, numbers ...uint64) bool {
	_, number := inspect.ServerCode(err)
	return slices.Contains(numbers, number)
}

// isConflict reports whether the database ended the transaction for a serialization failure or a deadlock.
func isConflict(err error) bool { return hasState(err, "40001", "40P01") || inspect.IsRolledBack(err) }

// isReadOnly reports whether the server takes no writes, as after a switchover.
func isReadOnly(err error) bool {
	return hasState(err, "25006") || hasMySQLNumber(err, 1290, 1792, 1836)
}

// isFromServer reports whether err is the database's own reply.
func isFromServer(err error) bool { return !hasState(err, "") }
