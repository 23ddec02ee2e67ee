package testkit

import (
	"context"
	"crypto/rand"
	"testing"

	"postbox"
	"postbox/internal/testkit/expect"
)

// CheckSchedules stores two schedules in a handler's transaction, and removes one of them.
func CheckSchedules[Tx any](t *testing.T, driver postbox.Driver[Tx]) {
	pool, _ := Connect(t, nil)
	pb := postbox.New(driver, Quiet)
	eventType := rand.Text()

	reason := ApplyWith(t, pb, func(ctx context.Context, tx Tx) error {
		for _, name := range []string{"kept", "removed"} {
			schedule := postbox.Schedule{Name: eventType + name, Cron: "@daily", EventType: eventType, Payload: name}
			expect.Check(pb.StoreSchedule(ctx, tx, schedule))
		}
		return pb.RemoveSchedule(ctx, tx, eventType+"removed")
	})
	expect.Equal(t, reason, "")

	var payloads string
	expect.Check(pool.QueryRow(t.Context(), `
		SELECT string_agg(payload::text, ' ')
		FROM postbox.schedule
		WHERE event_type = $1`, eventType).Scan(&payloads))
	expect.Equal(t, payloads, `"kept"`)
}
