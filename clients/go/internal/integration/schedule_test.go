package integration

import (
	"context"
	"database/sql"
	"testing"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

func TestAHandlerStoresSchedulesWithPgx(t *testing.T) {
	pool, _ := Connect(t, nil)
	CheckSchedules(t, postboxpgx.Driver(pool))
}

func TestAConsumerRefusesAScheduleInAnotherTransaction(t *testing.T) {
	db := openAll(t)["stdlib"]
	pb := postbox.New(postboxsql.Postgres(db), Quiet)

	Contains(t, ApplyWith(t, pb, func(ctx context.Context, _ *sql.Tx) error {
		other := Must(db.Begin())
		defer other.Rollback()
		return pb.StoreSchedule(ctx, other, postbox.Schedule{Name: "nightly", Cron: "@daily", EventType: "report.due"})
	}), "schedule_test.go:")
}
