package interop

// These tests start a consumer before its queue has been migrated.

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

func checkMigrationHint(t *testing.T, text string) {
	t.Helper()
	Contains(t, text, "the queue is missing or older than the library")
	Contains(t, text, "hint: run `postbox migrate`")
	Contains(t, text, "Upgrading from 0.7.0")
}

func TestRunUntilEmptyTakesNoEventFromAnOlderQueue(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		m.exec(placeAndPay)
		m.exec("DROP PROCEDURE @join_queue")

		err := m.consumer(postbox.RetryPolicy{}, func() { t.Error("the handler ran") }).RunUntilEmpty(t.Context())
		Is(t, err, postbox.ErrNotInstalled)
		checkMigrationHint(t, fmt.Sprint(err))
	})
}

func TestRunUntilEmptyNamesTheGrantOnMySQL(t *testing.T) {
	config := *Quiet
	config.Schema = "postbox_test_absent"

	consumer := postbox.New(postboxsql.MySQL(openMySQL(t)), &config).NewConsumer("mail", nil)
	consumer.HandleOther(succeed)

	err := consumer.RunUntilEmpty(t.Context())
	Is(t, err, postbox.ErrNotInstalled)
	checkMigrationHint(t, fmt.Sprint(err))
	Contains(t, fmt.Sprint(err), "grant EXECUTE on `join_queue`")
}

func TestRunWaitsUntilTheQueueIsInstalled(t *testing.T) {
	address := EmptyDatabaseURL(t)
	db := Must(sql.Open("pgx", address))
	defer db.Close()

	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	applied := 0
	pb, log := Logged(postboxsql.Postgres(db))
	consumer := mail{client: pb}.consumer(postbox.RetryPolicy{}, func() {
		applied++
		stop()
	})

	ended := make(chan error)
	go func() { ended <- consumer.Run(ctx) }()

	for !strings.Contains(log.String(), "the worker waits") && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	checkMigrationHint(t, log.String())

	onPostgres(t, address).exec(placeAndPay)
	Is(t, <-ended, nil)
	Equal(t, applied, 1)
}
