// Package interop tests the library with goose, sqlmock, lib/pq, MySQL and SQLite, which its go.mod must not require.
package interop

import (
	"context"
	"database/sql"
	"path/filepath"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"github.com/pressly/goose/v3"

	"postbox"
	_ "postbox/dev/sqlite"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxsql"
)

func TestMain(m *testing.M) { Main(m) }

func openSQLite(t *testing.T) *sql.DB {
	db := Must(sql.Open("sqlite", filepath.Join(t.TempDir(), "shop.db")))
	t.Cleanup(func() { db.Close() })
	return db
}

func migration(version int64, database, part string) *goose.Migration {
	return goose.NewGoMigration(version, &goose.GoFunc{RunTx: func(ctx context.Context, tx *sql.Tx) error {
		statements, err := postbox.SchemaStatements(database, part)
		for _, statement := range statements {
			if _, err := tx.ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return err
	}}, nil)
}

func migrateAndUse(t *testing.T, db *sql.DB, driver postbox.Driver[*sql.Tx], dialect goose.Dialect, database string) {
	migrations := goose.WithGoMigrations(migration(1, database, "outbox"), migration(2, database, "inbox"))
	Must(Must(goose.NewProvider(dialect, db, nil, migrations)).Up(t.Context()))
	pb, tx := postbox.New(driver, nil), Must(db.Begin())
	defer tx.Rollback()
	id := Must(pb.Publish(t.Context(), tx, postbox.EventOf(OrderPlaced{ID: 42, Total: 10})))
	Equal(t, Must(pb.Once(t.Context(), tx, "billing", id)), true)
}

func TestGooseInstallsOnPostgres(t *testing.T) {
	db := Must(sql.Open("pgx", EmptyDatabaseURL(t)))
	defer db.Close()
	migrateAndUse(t, db, postboxsql.Postgres(db), goose.DialectPostgres, "postgres")
}

func TestGooseInstallsOnSQLite(t *testing.T) {
	db := openSQLite(t)
	migrateAndUse(t, db, postboxsql.SQLite(db), goose.DialectSQLite3, "sqlite")
}

func TestSQLiteRefusesAnEndedTransaction(t *testing.T) {
	db := openSQLite(t)
	tx := Must(db.Begin())
	Check(tx.Commit())

	pb := postbox.New(postboxsql.SQLite(db), nil)
	Is(t, ErrorOf(pb.Publish(t.Context(), tx, Marked())), postbox.ErrNotInTransaction)
}

func TestAHandlerMayLeaveRowsOfLibPQUnread(t *testing.T) {
	t.Setenv("PGSSLMODE", "disable") // lib/pq's default needs TLS
	db := Must(sql.Open("postgres", DatabaseURL(t)))
	defer db.Close()

	LeaveRowsOpen(t, db)
}
