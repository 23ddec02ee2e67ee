package postbox

// This file stores and removes schedules. The database checks them, and only the relay reads their cron expressions.

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"postbox/internal/adapter"
)

var errNoSchedules = fmt.Errorf("postbox: schedules need PostgreSQL, MySQL or MariaDB: %w", errors.ErrUnsupported)

// Schedule makes the relay publish an event whenever a cron expression is due. That event has the aggregate type
// "schedule", the aggregate id NAME/DUE_TIME, and the headers schedule and due_at (RFC 3339).
type Schedule struct {
	// Name identifies the schedule. It has 1 to 200 letters, digits or the characters - _ . :
	Name string
	// Cron has five fields, as in "0 3 * * *": minute, hour, day, month and weekday.
	Cron string
	// EventType is the type of the schedule's events.
	EventType string
	// Payload is encoded as [Event.JSON] is. The default is an empty object.
	Payload any
	// Zone is the time zone of Cron, such as "Europe/Berlin". The default is "UTC".
	Zone string
}

// scheduleWriter holds the statements for schedules, which SQLite lacks.
type scheduleWriter interface {
	storeSchedule(ctx context.Context, q adapter.Querier, s Schedule, payload string) error
	removeSchedule(ctx context.Context, q adapter.Querier, name string) error
}

// StoreSchedule adds the schedule in tx, or replaces the one with the same name. It is safe to call at every start.
//
// postbox's errors are [ErrNotInTransaction], [ErrInvalidSchedule], [ErrPayloadTooLarge], [ErrNotInstalled], and
// [ErrInvalidEvent] for a payload that cannot be encoded. On SQLite, the error is [errors.ErrUnsupported].
func (c *Client[Tx]) StoreSchedule(ctx context.Context, tx Tx, schedule Schedule) error {
	writer, hasSchedules := c.dialect.(scheduleWriter)
	if !hasSchedules {
		return errNoSchedules
	}
	q, err := c.useToWrite(ctx, tx)
	if err != nil {
		return err
	}

	payload, err := encodeJSON(schedule.Payload)
	if err != nil {
		return err
	}
	if err := checkPayloadSize(len(payload), c.config.PayloadBytesMax); err != nil {
		return err
	}

	schedule.Zone = cmp.Or(schedule.Zone, "UTC")
	err = writer.storeSchedule(ctx, q, schedule, cmp.Or(string(payload), "{}"))
	return c.explain(err, "outbox")
}

// RemoveSchedule removes the schedule in tx, and does nothing if there is none. On SQLite, the error is
// [errors.ErrUnsupported].
func (c *Client[Tx]) RemoveSchedule(ctx context.Context, tx Tx, name string) error {
	writer, hasSchedules := c.dialect.(scheduleWriter)
	if !hasSchedules {
		return errNoSchedules
	}
	q, err := c.useToWrite(ctx, tx)
	if err != nil {
		return err
	}

	return c.explain(writer.removeSchedule(ctx, q, name), "outbox")
}

// explainSchedule types an error of store_schedule. Other routines raise the same code for other problems.
func explainSchedule(err error) error {
	if hasState(err, "PB012") {
		return &Error{Kind: ErrInvalidSchedule, SQLState: "PB012", Err: err}
	}
	return err
}
