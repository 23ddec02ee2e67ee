package interop

// These tests use MySQL's default schema as a user for whom the procedure check_owner cannot run.

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

const ownerCheckHint = `hint: run postbox setup and GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, ` +
	`or run postbox repair if its definer was dropped, ` +
	`or set the schema to "postbox" to skip this check`

// defaultSchema is an installation in the database postbox, with a user who may call every routine but check_owner.
type defaultSchema struct {
	admin *sql.DB
	user  string
	db    *sql.DB
}

func onDefaultSchema(t *testing.T) defaultSchema {
	admin := openMySQL(t)

	// The schema is server-wide, so this test takes turns with the conformance suite.
	lock := Must(admin.Conn(t.Context()))
	t.Cleanup(func() { lock.Close() })

	var isLocked bool
	Check(lock.QueryRowContext(t.Context(), "SELECT get_lock('default schema', 300)").Scan(&isLocked))
	if !isLocked {
		t.Fatal("another test keeps the default schema")
	}

	if _, err := admin.Exec("CREATE DATABASE postbox"); err != nil {
		t.Skip("this test needs a server without the database postbox: ", err)
	}
	t.Cleanup(func() { Must(admin.Exec("DROP DATABASE postbox")) })

	user := "postbox_test_" + strings.ToLower(rand.Text())[:16]
	if _, err := admin.Exec(fmt.Sprintf("CREATE USER %[1]s IDENTIFIED BY '%[1]s'", user)); err != nil {
		t.Skip("this test needs a user who may create users: ", err)
	}
	t.Cleanup(func() { Must(admin.Exec("DROP USER " + user)) })

	for _, part := range []string{"outbox", "queue"} {
		for _, statement := range Must(postbox.SchemaStatements("mysql", part)) {
			Must(admin.Exec(statement))
		}
	}
	grantAllButOwnerCheck(admin, user)

	config := mysql.NewConfig()
	config.Net = "tcp"
	config.Addr = Must(url.Parse(os.Getenv("TEST_MYSQL_URL"))).Host
	config.User = user
	config.Passwd = user

	db := sql.OpenDB(Must(mysql.NewConnector(config)))
	db.SetMaxIdleConns(0) // only a new connection sees a grant on the whole database
	t.Cleanup(func() { db.Close() })
	return defaultSchema{admin, user, db}
}

func grantAllButOwnerCheck(admin *sql.DB, user string) {
	Must(admin.Exec("GRANT SELECT, INSERT, UPDATE, DELETE ON postbox.* TO " + user))

	routines := Must(admin.Query(`
		SELECT concat(routine_type, ' postbox.', routine_name)
		FROM information_schema.routines
		WHERE routine_schema = 'postbox' AND routine_name <> 'check_owner'`))
	defer routines.Close()

	for routines.Next() {
		var routine string
		Check(routines.Scan(&routine))
		Must(admin.Exec("GRANT EXECUTE ON " + routine + " TO " + user))
	}
	Check(routines.Err())
}

func (s defaultSchema) client(schema string) *postbox.Client[*sql.Tx] {
	return postbox.New(postboxsql.MySQL(s.db), &postbox.Config{Schema: schema, Logger: Quiet.Logger})
}

func (s defaultSchema) publish(t *testing.T, pb *postbox.Client[*sql.Tx]) error {
	tx := Must(s.db.Begin())
	defer tx.Rollback()

	return ErrorOf(pb.Publish(t.Context(), tx, Marked()))
}

func mailConsumer(pb *postbox.Client[*sql.Tx]) *postbox.Consumer[*sql.Tx] {
	consumer := pb.NewConsumer("mail", nil)
	consumer.HandleOther(succeed)
	return consumer
}

func (s defaultSchema) expectRefusal(t *testing.T, pb *postbox.Client[*sql.Tx], serverMessage string) {
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	for _, err := range []error{s.publish(t, pb), s.publish(t, pb), mailConsumer(pb).Run(ctx)} {
		Contains(t, fmt.Sprint(err), serverMessage)
		Equal(t, strings.HasSuffix(fmt.Sprint(err), ownerCheckHint), true)
	}
}

func (s defaultSchema) expectSuccess(t *testing.T, pb *postbox.Client[*sql.Tx]) {
	Equal(t, s.publish(t, pb), nil)
	Equal(t, mailConsumer(pb).RunUntilEmpty(t.Context()), nil)
}

func TestAUserWhoMayNotCheckTheOwnerIsRefused(t *testing.T) {
	s := onDefaultSchema(t)
	pb := s.client("")
	s.expectRefusal(t, pb, "execute command denied")

	s.expectSuccess(t, s.client("postbox"))

	Must(s.admin.Exec("GRANT EXECUTE ON PROCEDURE postbox.check_owner TO " + s.user))
	s.expectSuccess(t, pb)
}

func TestAnOwnerCheckWithoutItsDefinerIsRefused(t *testing.T) {
	s := onDefaultSchema(t)
	Must(s.admin.Exec(`
		DROP PROCEDURE postbox.check_owner;
		CREATE DEFINER = postbox_test_dropped PROCEDURE postbox.check_owner(caller text, consumer text) BEGIN END;
		GRANT EXECUTE ON postbox.* TO ` + s.user))

	s.expectRefusal(t, s.client(""), "Error 1") // 1449 or 1045, depending on the server
}

func TestAnOutboxThatIsOlderThanTheOwnerCheckWorks(t *testing.T) {
	s := onDefaultSchema(t)
	Must(s.admin.Exec("DROP PROCEDURE postbox.check_owner; GRANT EXECUTE ON postbox.* TO " + s.user))

	s.expectSuccess(t, s.client(""))
}

func TestAWrongPasswordIsNoRefusalOfTheOwnerCheck(t *testing.T) {
	s := onDefaultSchema(t)
	Must(s.admin.Exec("ALTER USER " + s.user + " IDENTIFIED BY 'Changed-" + s.user + "'"))

	consumer := mailConsumer(s.client(""))
	consumer.SetStatementTimeout(time.Second)
	problem := fmt.Sprint(consumer.RunUntilEmpty(t.Context()))

	Contains(t, problem, "Access denied")
	Equal(t, strings.Contains(problem, "check_owner"), false)
}
