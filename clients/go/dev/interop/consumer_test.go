package interop

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

func TestAConsumerIgnoresOtherTypesAndRefusesACommit(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		m.exec(placeAndPay)
		m.exec("CREATE TABLE @effect (n int)")
		m.db.SetMaxOpenConns(3)

		var concurrency string
		consumer := m.client.NewConsumer("mail", nil)
		consumer.HandleType("order.paid", 1, func(_ context.Context, tx *sql.Tx, _ *postbox.Message) error {
			concurrency = m.value("SELECT concurrency FROM @queue_worker")
			Must(tx.Exec(m.dialect.Replace("INSERT INTO @effect VALUES (1)")))
			return tx.Commit()
		})
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, concurrency, "2")
		Equal(t, m.value("SELECT attempts_max FROM @queue_consumer"), "300")
		Equal(t, m.value("SELECT count(*) FROM @effect"), "0")
		Contains(t, m.value("SELECT error FROM @queue WHERE id = 2"), "must not commit")
	})
}

// checkConsumerInTestRelay needs an installed outbox.
func checkConsumerInTestRelay(t *testing.T, db *sql.DB, pb *postbox.Client[*sql.Tx]) {
	consumer := pb.NewConsumer("mail", nil)
	consumer.HandleType("applied", 1, succeed)
	consumer.HandleType("commits", 1, func(_ context.Context, tx *sql.Tx, _ *postbox.Message) error {
		_ = tx.Commit()
		return nil
	})

	tx := Must(db.Begin())
	defer tx.Rollback()
	relay := Must(pb.NewTestRelay(t.Context(), tx, consumer))

	drain := func(eventType string) error {
		Must(pb.Publish(t.Context(), tx, postbox.Event{Type: eventType, AggregateType: "order", AggregateID: "1"}))
		return ErrorOf(relay.Drain(t.Context()))
	}

	Is(t, drain("applied"), nil)
	Is(t, drain("ignored"), nil)
	Contains(t, fmt.Sprint(drain("commits")), "ended its transaction")
}

func TestSetupTurnsCommitOrderOnAndCanRunAgain(t *testing.T) {
	db := Must(sql.Open("pgx", EmptyDatabaseURL(t)))
	defer db.Close()

	for _, statements := range [][]string{Must(postbox.SetupStatements("postgres")), {Must(postbox.SetupSQL("postgres"))}} {
		tx := Must(db.Begin())
		for _, statement := range statements {
			Must(tx.Exec(statement))
		}
		Check(tx.Commit())

		var isOrdered bool
		Check(db.QueryRow("SELECT postbox.commit_order()").Scan(&isOrdered))
		Equal(t, isOrdered, true)
	}

	Must(db.Exec("SELECT postbox.declare_consumer('mail')"))
	checkConsumerInTestRelay(t, db, postbox.New(postboxsql.Postgres(db), Quiet))
}

func TestSetupInstallsTheOutboxAndTheQueueOnMySQL(t *testing.T) {
	db := openMySQL(t)
	schema := "postbox_test_" + strings.ToLower(rand.Text())
	t.Cleanup(func() { Must(db.Exec("DROP DATABASE " + schema)) })

	for _, statement := range Must(postbox.SetupStatements("mysql")) {
		Must(db.Exec(strings.ReplaceAll(statement, "`postbox`", schema)))
	}

	Must(db.Exec("CALL " + schema + ".declare_consumer('mail', '{}')"))
	checkConsumerInTestRelay(t, db, postbox.New(postboxsql.MySQL(db), &postbox.Config{Schema: schema}))
}

func TestSetupRefusesOtherDatabases(t *testing.T) {
	Is(t, ErrorOf(postbox.SetupSQL("sqlite")), errors.ErrUnsupported)
	Contains(t, fmt.Sprint(ErrorOf(postbox.SetupStatements("sqlite"))), "SQLite has no queue")
	Contains(t, fmt.Sprint(ErrorOf(postbox.SetupSQL("oracle"))), `"oracle"`)
}
