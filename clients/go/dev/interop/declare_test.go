package interop

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

const placeAndPay = `
	CALL @subscribe('mail');

	INSERT INTO @queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
	  aggregate_id, event_type, schema_version, content_type, headers)
	VALUES
	  ('mail', #1, 1, #1, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}'),
	  ('mail', #1, 2, #2, 'new', false, now(), 'order', 'order', '1', 'order.paid', 1, 'text/plain', '{}');

	INSERT INTO @queue_lane (consumer, lane, head, due_at)
	VALUES ('mail', #1, 1, '2000-01-01');

	UPDATE @queue_consumer
	SET backoff_ms = 300000, lease_ms = 3600000`

const remove = "BEGIN; DELETE FROM @queue_receiver; DELETE FROM @queue_consumer; COMMIT"

const ownDeclaration = `
	SELECT d.options
	FROM @queue_declaration d
	JOIN @queue_worker w ON w.id = d.declarer`

const threeFailures = `
	CREATE SEQUENCE calls;

	CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
	  CASE nextval('calls')
	    WHEN 1 THEN RAISE serialization_failure;
	    WHEN 2 THEN RAISE deadlock_detected;
	    WHEN 3 THEN PERFORM pg_terminate_backend(pg_backend_pid());
	    ELSE NULL;
	  END CASE;
	  RETURN NEW;
	END $$;

	CREATE TRIGGER conflict BEFORE INSERT ON postbox.queue_declaration
	FOR EACH ROW EXECUTE FUNCTION conflict()`

// mail is a new queue, for the consumer "mail". In its statements, @ is the schema, and #1 is a UUID.
type mail struct {
	db      *sql.DB
	client  *postbox.Client[*sql.Tx]
	dialect *strings.Replacer
}

func (m mail) exec(script string) { Must(m.db.Exec(m.dialect.Replace(script))) }

func (m mail) value(query string) (value string) {
	Check(m.db.QueryRow(m.dialect.Replace(query)).Scan(&value))
	return value
}

func (m mail) consumer(retry postbox.RetryPolicy, onPaid func()) *postbox.Consumer[*sql.Tx] {
	consumer := m.client.NewConsumer("mail", &postbox.ConsumerConfig{Retry: retry})
	consumer.HandleType("order.paid", 1, func(context.Context, *sql.Tx, *postbox.Message) error {
		onPaid()
		return nil
	})
	return consumer
}

func succeed[Tx any](context.Context, Tx, *postbox.Message) error { return nil }

func uuidOf(digit string) string { return "'" + strings.Repeat(digit, 32) + "'" }

func optionsOf(declaration string) string {
	var options map[string]any
	Check(json.Unmarshal([]byte(declaration), &options))
	delete(options, "worker")
	delete(options, "process")
	delete(options, "timeout_ms")
	return string(Must(json.Marshal(options)))
}

func onPostgres(t *testing.T, address string) mail {
	db := Must(sql.Open("pgx", address))
	t.Cleanup(func() { db.Close() })
	Must(db.Exec(Must(postbox.SchemaSQL("postgres", "queue"))))

	dialect := strings.NewReplacer(
		"@", "postbox.", "#1", uuidOf("1"), "#2", uuidOf("2"), "CALL", "SELECT", "PROCEDURE", "FUNCTION")
	return mail{db, postbox.New(postboxsql.Postgres(db), Quiet), dialect}
}

func openMySQL(t *testing.T) *sql.DB {
	const missing = "TEST_MYSQL_URL is not set; hint: set it to the mysql:// URL of a user who may create databases"
	address := os.Getenv("TEST_MYSQL_URL")
	if address == "" && os.Getenv("TEST_REQUIRE_DATABASES") == "1" {
		t.Fatal("TEST_REQUIRE_DATABASES is 1, but " + missing)
	} else if address == "" {
		t.Skip(missing)
	}

	server := Must(url.Parse(address))
	config := mysql.NewConfig()
	config.Net = "tcp"
	config.Addr = server.Host
	config.User = server.User.Username()
	config.Passwd, _ = server.User.Password()
	config.MultiStatements = true

	db := sql.OpenDB(Must(mysql.NewConnector(config)))
	t.Cleanup(func() { db.Close() })
	return db
}

func onMySQL(t *testing.T, furtherParts ...string) mail {
	db := openMySQL(t)
	schema := "postbox_test_" + strings.ToLower(rand.Text())
	t.Cleanup(func() { Must(db.Exec("DROP DATABASE " + schema)) })

	for _, part := range append(furtherParts, "queue") {
		for _, statement := range Must(postbox.SchemaStatements("mysql", part)) {
			Must(db.Exec(strings.ReplaceAll(statement, "`postbox`", schema)))
		}
	}

	config := *Quiet
	config.Schema = schema
	dialect := strings.NewReplacer("@@", "@@", "@", schema+".", "#1", "X"+uuidOf("1"), "#2", "X"+uuidOf("2"))
	return mail{db, postbox.New(postboxsql.MySQL(db), &config), dialect}
}

func onBoth(t *testing.T, test func(*testing.T, mail)) {
	t.Run("postgres", func(t *testing.T) { test(t, onPostgres(t, EmptyDatabaseURL(t))) })
	t.Run("mysql", func(t *testing.T) { test(t, onMySQL(t)) })
}

func TestTypesAndPolicyAreDeclaredOnceUnderTheWorkersID(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		m.exec(placeAndPay)
		revision := m.value("SELECT revision + 1 FROM @queue_consumer")

		var seen string
		retry := postbox.RetryPolicy{
			AttemptsMax: 3, Backoff: 2 * time.Second, BackoffMax: 9 * time.Second, DeadBlocks: new(bool),
		}
		consumer := m.consumer(retry, func() { seen = m.value(ownDeclaration) })
		consumer.HandleType("order.paid", 2, succeed)
		consumer.HandleType("l'été", 1, succeed)
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, m.value("SELECT revision FROM @queue_consumer"), revision)
		Equal(t, optionsOf(seen), `{"attempts_max":3,"backoff_max_ms":9000,"backoff_ms":2000,"dead_blocks":false,`+
			`"event_types":["l'été","order.paid"],"order":"arrival"}`)
	})
}

func TestTheRateAndTheOrderAreDeclaredAsTheyAreWritten(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		consumer := m.client.NewConsumer("mail", &postbox.ConsumerConfig{Rate: "3000/m", Order: postbox.OrderNone})
		consumer.HandleOther(succeed)
		Check(consumer.RunUntilEmpty(t.Context()))

		stored := optionsOf(m.value("SELECT options FROM @queue_declaration"))
		Equal(t, stored, `{"event_types":null,"order":"none","rate":"3000/m"}`)
	})
}

func TestHandleOtherDeclaresAllTypes(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		consumer := m.consumer(postbox.RetryPolicy{}, func() {})
		consumer.HandleOther(succeed)
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, optionsOf(m.value("SELECT options FROM @queue_declaration")), `{"event_types":null,"order":"arrival"}`)
	})
}

func TestAConsumerKeepsThePolicyThatAMigrationHasDeclared(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		m.exec(`CALL @declare_consumer('mail', '{"attempts_max": 3}')`)
		Check(m.consumer(postbox.RetryPolicy{}, func() {}).RunUntilEmpty(t.Context()))

		Equal(t, m.value("SELECT attempts_max FROM @queue_consumer"), "3")
	})
}

func TestARemovedConsumerIsDeclaredAgain(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		m.exec(placeAndPay)
		consumer := m.consumer(postbox.RetryPolicy{}, func() { m.exec(remove) })
		Check(consumer.RunUntilEmpty(t.Context()))

		Equal(t, m.value("SELECT backoff_ms FROM @queue_consumer"), "1000")
	})
}

func TestAnInvalidDeclarationStopsTheWorker(t *testing.T) {
	onBoth(t, func(t *testing.T, m mail) {
		ctx, stop := context.WithTimeout(t.Context(), time.Minute)
		defer stop()

		consumer := m.consumer(postbox.RetryPolicy{Backoff: 500}, func() {}) // nanoseconds
		Contains(t, fmt.Sprint(consumer.Run(ctx)), "backoff_ms must be")
		Equal(t, m.value("SELECT count(*) FROM @queue_consumer"), "0")
	})
}

func TestPgxDeclaresThroughConflictsAndOutages(t *testing.T) {
	address := EmptyDatabaseURL(t)
	m := onPostgres(t, address)
	m.exec(threeFailures)

	pool := Must(postboxpgx.NewPool(t.Context(), address))
	defer pool.Close()

	consumer := postbox.New(postboxpgx.Driver(pool), Quiet).NewConsumer("mail", nil)
	consumer.HandleOther(succeed[pgx.Tx])
	Check(consumer.RunUntilEmpty(t.Context()))

	Equal(t, m.value("SELECT last_value FROM calls"), "4")
}
