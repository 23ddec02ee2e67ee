package tests

import (
	"context"
	"crypto/rand"
	"database/sql"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/pressly/goose/v3"
	_ "modernc.org/sqlite"

	"postbox"
	"postbox/postboxsql"
)

func openSQLite(t *testing.T) *sql.DB {
	db := must(sql.Open("sqlite", filepath.Join(t.TempDir(), "shop.db")))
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
	must(must(goose.NewProvider(dialect, db, nil, migrations)).Up(t.Context()))
	pb, tx := postbox.New(driver, nil), must(db.Begin())
	defer tx.Rollback()
	id := must(pb.Publish(t.Context(), tx, postbox.EventOf(orderPlaced{42, 10})))
	equal(t, must(pb.Once(t.Context(), tx, "billing", id)), true)
}

func TestGooseInstallsOnPostgres(t *testing.T) {
	pool, _ := connect(t, nil)
	name := "goose_" + strings.ToLower(rand.Text())
	must(pool.Exec(t.Context(), "CREATE DATABASE "+name))
	defer pool.Exec(t.Context(), "DROP DATABASE "+name+" WITH (FORCE)")
	address := must(url.Parse(databaseURL(t)))
	address.Path = "/" + name
	db := must(sql.Open("pgx", address.String()))
	defer db.Close()
	migrateAndUse(t, db, postboxsql.Postgres(db), goose.DialectPostgres, "postgres")
}

func TestGooseInstallsOnSQLite(t *testing.T) {
	db := openSQLite(t)
	migrateAndUse(t, db, postboxsql.SQLite(db), goose.DialectSQLite3, "sqlite")
}

// These tests have no MySQL server. This one notices a script with syntax that the splitter does not know.
func TestMySQLScriptsSplitIntoWholeStatements(t *testing.T) {
	comments := regexp.MustCompile(`(?m)^\s*--.*$`)
	whole := regexp.MustCompile(`(?s)^\s*(CREATE|ALTER|DROP|INSERT|SET|COMMIT)\b`)
	definitions := regexp.MustCompile(`(?m)^CREATE `)
	for _, part := range []string{"outbox", "inbox", "requests", "queue"} {
		created := 0
		for _, statement := range must(postbox.SchemaStatements("mysql", part)) {
			code := strings.TrimSpace(comments.ReplaceAllString(statement, ""))
			if !whole.MatchString(code) || strings.Contains(code, ";;") || strings.Contains(code, "DELIMITER") {
				t.Errorf("%s has the piece %q", part, statement)
			}
			if strings.HasPrefix(code, "CREATE ") {
				created++
			}
		}
		equal(t, created, len(definitions.FindAllString(must(postbox.SchemaSQL("mysql", part)), -1)))
	}
}
