package postbox

// This file builds the options of the SQL routine declare_consumer. The database validates them.

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"
)

// RetryPolicy says how a consumer retries a failed event. A field with the zero value is not set. A setting that no
// running worker sets returns to what SQL or a configuration file has set, or else to its default.
type RetryPolicy struct {
	_ struct{} // literals must name their fields, so that a later release can add one

	// AttemptsMax is the number of attempts after which an event is dead.
	AttemptsMax int
	// Backoff is the wait after the first failed attempt. It doubles with each further one.
	Backoff time.Duration
	// BackoffMax is the longest wait between two attempts.
	BackoffMax time.Duration
	// DeadBlocks says whether a dead event holds back the later events of its aggregate.
	DeadBlocks *bool
}

// Declare makes each run first store the consumer in the database, with the event types that have a handler by then.
// The consumer ignores other types, unless the worker has [Worker.HandleOther]. retry may be nil.
//
// A type stays listed until "postbox consumers remove NAME --type TYPE" removes it. While no worker has a handler for a
// listed type, its events wait, and step aside after five minutes. They return when a worker has a handler.
//
// [Worker.Run] returns the database's error (PB012) if the name, a type or the policy is invalid.
//
// A [Consumer] always declares itself. There, Declare only replaces the settings that retry sets.
func (w *Worker[Tx]) Declare(retry *RetryPolicy) {
	policy := *cmp.Or(retry, &RetryPolicy{})
	if w.isConsumer {
		policy = policy.withDefaults(w.retry)
	}

	w.declares = true
	w.retry = policy
}

func (p RetryPolicy) withDefaults(defaults RetryPolicy) RetryPolicy {
	return RetryPolicy{
		AttemptsMax: cmp.Or(p.AttemptsMax, defaults.AttemptsMax),
		Backoff:     cmp.Or(p.Backoff, defaults.Backoff),
		BackoffMax:  cmp.Or(p.BackoffMax, defaults.BackoffMax),
		DeadBlocks:  cmp.Or(p.DeadBlocks, defaults.DeadBlocks),
	}
}

func (w *Worker[Tx]) declarationJSON(workerID string) (string, error) {
	options := map[string]any{"worker": workerID, "event_types": w.eventTypes()}
	if w.retry.AttemptsMax != 0 {
		options["attempts_max"] = w.retry.AttemptsMax
	}
	if w.retry.Backoff != 0 {
		options["backoff_ms"] = w.retry.Backoff.Milliseconds()
	}
	if w.retry.BackoffMax != 0 {
		options["backoff_max_ms"] = w.retry.BackoffMax.Milliseconds()
	}
	if w.retry.DeadBlocks != nil {
		options["dead_blocks"] = *w.retry.DeadBlocks
	}

	text, err := json.Marshal(options)
	return string(text), err
}

// eventTypes returns nil if the worker takes all types.
func (w *Worker[Tx]) eventTypes() []string {
	if w.fallback.isSet() {
		return nil
	}

	types := make([]string, 0, len(w.handlers))
	for at := range w.handlers {
		types = append(types, at.eventType)
	}

	slices.Sort(types)
	return slices.Compact(types)
}
