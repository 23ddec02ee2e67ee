package interop

import (
	"database/sql"
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

const storedSchedules = `
	SELECT coalesce(max(concat_ws('|', name, cron, event_type, payload, zone)), '')
	FROM @schedule`

var nightly = postbox.Schedule{Name: "nightly", Cron: "0 3 * * *", EventType: "report.due"}

func onBothOutboxes(t *testing.T, test func(*testing.T, mail)) {
	t.Run("postgres", func(t *testing.T) {
		m := onPostgres(t, EmptyDatabaseURL(t))
		Must(m.db.Exec(Must(postbox.SchemaSQL("postgres", "outbox"))))
		test(t, m)
	})
	t.Run("mysql", func(t *testing.T) { test(t, onMySQL(t, "outbox")) })
}

func (m mail) commit(work func(*sql.Tx) error) error {
	tx := Must(m.db.Begin())
	defer tx.Rollback()

	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}

func (m mail) store(t *testing.T, schedule postbox.Schedule) error {
	return m.commit(func(tx *sql.Tx) error { return m.client.StoreSchedule(t.Context(), tx, schedule) })
}

func TestAScheduleIsStoredReplacedAndRemoved(t *testing.T) {
	onBothOutboxes(t, func(t *testing.T, m mail) {
		Check(m.store(t, nightly))
		Equal(t, m.value(storedSchedules), "nightly|0 3 * * *|report.due|{}|UTC")

		changed := nightly
		changed.Payload = json.RawMessage(`{"box": "📦", "total": 1.10}`)
		changed.Zone = "Europe/Berlin"
		Check(m.store(t, changed))
		Equal(t, m.value(storedSchedules), `nightly|0 3 * * *|report.due|{"box": "📦", "total": 1.10}|Europe/Berlin`)

		for range 2 {
			Check(m.commit(func(tx *sql.Tx) error { return m.client.RemoveSchedule(t.Context(), tx, "nightly") }))
			Equal(t, m.value(storedSchedules), "")
		}
	})
}

func TestAScheduleRollsBackWithItsTransaction(t *testing.T) {
	onBothOutboxes(t, func(t *testing.T, m mail) {
		tx := Must(m.db.Begin())
		Check(m.client.StoreSchedule(t.Context(), tx, nightly))
		Check(tx.Rollback())

		Equal(t, m.value(storedSchedules), "")
		Is(t, m.client.StoreSchedule(t.Context(), tx, nightly), postbox.ErrNotInTransaction)
		Is(t, m.client.RemoveSchedule(t.Context(), tx, "nightly"), postbox.ErrNotInTransaction)
	})
}

func TestAnInvalidScheduleIsRefused(t *testing.T) {
	onBothOutboxes(t, func(t *testing.T, m mail) {
		invalid := nightly
		invalid.Cron = "daily"
		Is(t, m.store(t, invalid), postbox.ErrInvalidSchedule)

		invalid = nightly
		invalid.Payload = strings.Repeat("x", 1_000_000)
		Is(t, m.store(t, invalid), postbox.ErrPayloadTooLarge)

		invalid.Payload = []byte("{}")
		Is(t, m.store(t, invalid), postbox.ErrInvalidEvent)
	})
}

func TestSQLiteHasNoSchedules(t *testing.T) {
	db := openSQLite(t)
	pb := postbox.New(postboxsql.SQLite(db), nil)
	tx := Must(db.Begin())
	defer tx.Rollback()

	Is(t, pb.StoreSchedule(t.Context(), tx, nightly), errors.ErrUnsupported)
	Is(t, pb.RemoveSchedule(t.Context(), tx, "nightly"), errors.ErrUnsupported)
}

func TestAHandlerStoresSchedulesWithLibPQ(t *testing.T) {
	t.Setenv("PGSSLMODE", "disable") // lib/pq's default needs TLS
	db := Must(sql.Open("postgres", DatabaseURL(t)))
	defer db.Close()

	CheckSchedules(t, postboxsql.Postgres(db))
}
