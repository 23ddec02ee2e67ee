package interop

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

func TestDeliverWorksWithSQLMock(t *testing.T) {
	db, mock, err := sqlmock.New()
	Check(err)
	defer db.Close()
	mock.ExpectBegin()
	mock.ExpectExec("INSERT INTO invoices").WillReturnResult(sqlmock.NewResult(1, 1))

	pb, _ := Logged(postboxsql.Postgres(db))
	consumer := pb.NewConsumer("billing", nil)
	consumer.HandleOther(func(ctx context.Context, tx *sql.Tx, _ *postbox.Message) error {
		return ErrorOf(tx.ExecContext(ctx, "INSERT INTO invoices VALUES (1)"))
	})

	Is(t, consumer.Deliver(t.Context(), Must(db.Begin()), Marked()), nil)
	Is(t, mock.ExpectationsWereMet(), nil)
}

func checkTestRelay(t *testing.T, db *sql.DB, pb *postbox.Client[*sql.Tx]) {
	CheckTestRelay(t, pb, nil, func(event postbox.Event) {
		own := Must(db.Begin())
		defer own.Rollback()
		Must(pb.Publish(t.Context(), own, event))
		Check(own.Commit())
	})

	tx := Must(db.Begin())
	defer tx.Rollback()
	CheckTestRelay(t, pb, tx, func(event postbox.Event) { Must(pb.Publish(t.Context(), tx, event)) })
}

func TestTheTestRelayRunsOnSQLite(t *testing.T) {
	db := openSQLite(t)
	Must(db.Exec(Must(postbox.SchemaSQL("sqlite", "outbox"))))
	checkTestRelay(t, db, postbox.New(postboxsql.SQLite(db), nil))
}

// The subtests share a database, and one connection whose character set has no emoji.
func TestHandlersOnMySQL(t *testing.T) {
	m := onMySQL(t, "outbox")
	m.db.SetMaxOpenConns(1)
	m.exec(placeAndPay)
	m.exec("UPDATE @queue SET aggregate_id = '📦'")
	m.exec("CREATE TABLE @effect (n int)")
	m.exec("SET NAMES utf8mb3")

	var seen string
	insert := m.dialect.Replace("INSERT INTO @effect VALUES (1)")
	consumer := m.client.NewConsumer("mail", nil)
	consumer.HandleType("order.placed", 1, func(ctx context.Context, tx *sql.Tx, message *postbox.Message) error {
		seen = message.AggregateID
		Must(tx.Exec(insert))
		return ErrorOf(tx.QueryContext(ctx, "SELECT 1 UNION SELECT 2"))
	})
	consumer.HandleType("order.paid", 1, func(_ context.Context, tx *sql.Tx, _ *postbox.Message) error {
		Must(tx.Exec(insert))
		_ = tx.Commit()
		return nil
	})
	Check(consumer.RunUntilEmpty(t.Context()))

	t.Run("an emoji is intact", func(t *testing.T) {
		Equal(t, seen, "📦")
		Equal(t, m.value("SELECT @@character_set_results"), "utf8mb3")
	})
	t.Run("unread rows are harmless, and a commit is refused", func(t *testing.T) {
		Equal(t, m.value("SELECT count(*) FROM @effect"), "1")
		Contains(t, m.value("SELECT error FROM @queue WHERE id = 2"), "must not commit")
	})
	t.Run("the test relay runs", func(t *testing.T) {
		m.exec("SET NAMES utf8mb4; SET character_set_results = utf8mb3") // the server would refuse to publish an emoji
		checkTestRelay(t, m.db, m.client)
	})
}

func TestAFailureIsLoggedBeforeItCanBeRecorded(t *testing.T) {
	m := onPostgres(t, EmptyDatabaseURL(t))
	m.exec(placeAndPay)
	m.exec("DROP ROUTINE postbox.fail_lease")
	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	pb, log := Logged(postboxsql.Postgres(m.db))
	consumer := pb.NewConsumer("mail", nil)
	consumer.HandleOther(func(context.Context, *sql.Tx, *postbox.Message) error {
		stop()
		return errors.New("the card was declined")
	})
	_ = consumer.Run(ctx)

	Equal(t, strings.Count(log.String(), `level=ERROR msg="postbox: the handler failed" `), 1)
}
