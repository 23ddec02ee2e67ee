package postbox

// This file declares a worker's consumer in the database, which validates the options. Only a queue that is as new as
// this library has the routine join_queue, so a worker waits here until its queue has been migrated.

import (
	"context"
	"fmt"
	"slices"
	"time"

	"postbox/internal/adapter"
	"postbox/internal/inspect"
)

const (
	// migrationPollInterval lets a worker start soon after the migration.
	migrationPollInterval = time.Second
	// migrationLogInterval keeps a long wait visible, without filling the log.
	migrationLogInterval = time.Minute
	// declaredTimeoutMax is the longest timeout that the database accepts.
	declaredTimeoutMax = 2_000_000 * time.Second
)

const queueOutdated = "the queue is missing or older than the library"

// Order says whether a consumer applies the events of an aggregate one after another.
type Order string

const (
	// OrderArrival applies each aggregate's events in the order in which they arrived, so a failed event holds back the
	// later ones.
	OrderArrival Order = "arrival"
	// OrderNone lets no event wait for another. It suits independent tasks, such as sending mail.
	OrderNone Order = "none"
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

// declare returns false without an error if the worker is stopped while it waits for the migration.
func (d *dispatcher[Tx]) declare() (isDeclared bool, err error) {
	for !d.isStopping() {
		err := d.joinQueue()
		if !isRoutineMissing(err) || isOwnerCheckDenied(err) {
			return err == nil, err
		}

		if d.mode == untilEmpty {
			state, _ := inspect.ServerCode(err)
			cause := fmt.Errorf("%s: %w", queueOutdated, err)
			return false, &Error{Kind: ErrNotInstalled, SQLState: state, Hint: d.migrationHint(), Err: cause}
		}

		if time.Since(d.waitLoggedAt) >= migrationLogInterval {
			d.waitLoggedAt = time.Now()
			d.warn("the worker waits, because "+queueOutdated+"; hint: "+d.migrationHint(), "error", err)
		}
		pause(d.stopping, migrationPollInterval, nil)
	}
	return false, nil
}

// checkOwner fails if the default schema on MySQL belongs to another installation, or if the server refuses to check that.
func (r *run[Tx]) checkOwner() error {
	m, isMySQL := r.queue.(mysql)
	if !isMySQL || m.isSchemaSet {
		return nil
	}

	check := m.procedure("check_owner(database(), $text)", r.consumer)
	err := r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		return explainOwnerCheck(conn.QueryAlone(ctx, check, func(adapter.Row) error { return nil }))
	})
	if isOwnerCheckMissing(err) {
		return nil
	}
	return err
}

func (r *run[Tx]) joinQueue() error {
	if err := r.checkOwner(); err != nil {
		return err
	}

	declaration := r.queue.joinQueue(r.consumer, r.declarationJSON(r.id))

	return r.call(r.ctx, r.statementTimeout, func(ctx context.Context, conn adapter.Session) error {
		return conn.QueryAlone(ctx, declaration, func(adapter.Row) error { return nil })
	})
}

// isRoutineMissing also holds if the routine's schema is missing. MySQL does not tell a user without the privilege
// whether a routine exists.
func isRoutineMissing(err error) bool {
	return hasState(err, "42883", "3F000") || hasMySQLNumber(err, 1305, 1370, 1049)
}

func (c *Consumer[Tx]) migrationHint() string {
	step := "run `postbox migrate`"
	if c.client.driver.Database() == adapter.MySQL {
		step += " or grant EXECUTE on `join_queue`"
	}
	return step + `, and see "Upgrading from 0.7.0" in the changelog`
}

// processID shows the database that one program has several consumers, of which none is another's new name.
var processID = newUUID()

// declarationJSON has the rate, the order and each part of the retry policy only if the application has set it. The
// database supplies the others.
func (c *Consumer[Tx]) declarationJSON(workerID string) string {
	retry := c.config.Retry
	options := map[string]any{
		"worker":      workerID,
		"process":     processID,
		"timeout_ms":  declaredTimeoutMillis(c.timeout),
		"event_types": c.eventTypes(),
	}

	if retry.AttemptsMax != 0 {
		options["attempts_max"] = retry.AttemptsMax
	}
	if retry.Backoff != 0 {
		options["backoff_ms"] = retry.Backoff.Milliseconds()
	}
	if retry.BackoffMax != 0 {
		options["backoff_max_ms"] = retry.BackoffMax.Milliseconds()
	}
	if retry.DeadBlocks != nil {
		options["dead_blocks"] = *retry.DeadBlocks
	}
	if c.config.Rate != "" {
		options["rate"] = c.config.Rate
	}
	if c.config.Order != "" {
		options["order"] = c.config.Order
	}
	return plainJSON(options)
}

// declaredTimeoutMillis returns 0 for a consumer whose handlers have no time limit.
func declaredTimeoutMillis(timeout time.Duration) int64 {
	if timeout == 0 || timeout > declaredTimeoutMax {
		return 0
	}
	return max(timeout.Milliseconds(), 1)
}

// eventTypes returns nil if the consumer takes all types.
func (c *Consumer[Tx]) eventTypes() []string {
	if c.fallback.isSet() {
		return nil
	}

	types := make([]string, 0, len(c.handlers))
	for at := range c.handlers {
		types = append(types, at.eventType)
	}

	slices.Sort(types)
	return slices.Compact(types)
}
