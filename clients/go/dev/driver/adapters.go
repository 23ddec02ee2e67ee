package main

import (
	"context"
	"database/sql"
	"log"
	"net/url"
	"os"
	"strings"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	_ "modernc.org/sqlite"

	"postbox"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

var behindPooler = os.Getenv("POOLER") == "1"

const (
	insertNumbered = "INSERT INTO effect (event_id, detail) VALUES ($1, $2)"
	insertMarked   = "INSERT INTO effect (event_id, detail) VALUES (?, ?)"
)

// adapter is what an application does with its database library.
type adapter[Tx any] struct {
	driver       postbox.Driver[Tx]
	insertEffect string
	transact     func(ctx context.Context, body func(Tx) error) error
	exec         func(ctx context.Context, tx Tx, text string, args ...any) error
	// outside calls use with a pool or a connection. It is nil if those have other types than a transaction.
	outside func(with string, use func(Tx) error) error
}

func main() {
	name, address := os.Args[1], os.Args[2]
	pgxURL, pqURL := address+"?sslmode=disable", address+"?sslmode=disable"
	if behindPooler {
		pgxURL += "&default_query_exec_mode=exec"
		pqURL += "&binary_parameters=yes"
	}
	switch name {
	case "pgx":
		run(pgxAdapter(must(pgxpool.New(context.Background(), pgxURL+"&pool_max_conns=10"))))
	case "stdlib":
		run(sqlAdapter(must(sql.Open("pgx", pgxURL)), postboxsql.Postgres, insertNumbered))
	case "libpq":
		run(sqlAdapter(must(sql.Open("postgres", pqURL)), postboxsql.Postgres, insertNumbered))
	case "gorm":
		run(gormAdapter(must(gorm.Open(postgres.Open(pgxURL), &gorm.Config{Logger: logger.Discard}))))
	case "mysql":
		u := must(url.Parse(address))
		dsn := u.User.String() + "@tcp(" + u.Host + ")" + u.Path
		run(sqlAdapter(must(sql.Open("mysql", dsn)), postboxsql.MySQL, insertMarked))
	case "sqlite":
		dsn := "file:" + strings.TrimPrefix(address, "sqlite:") + "?_txlock=immediate&_pragma=busy_timeout(60000)"
		run(sqlAdapter(must(sql.Open("sqlite", dsn)), postboxsql.SQLite, insertMarked))
	default:
		log.Fatalf("unknown adapter %q", name)
	}
}

func pgxAdapter(pool *pgxpool.Pool) adapter[pgx.Tx] {
	return adapter[pgx.Tx]{
		driver:       postboxpgx.Driver(pool),
		insertEffect: insertNumbered,
		transact: func(ctx context.Context, body func(pgx.Tx) error) error {
			return pgx.BeginFunc(ctx, pool, body)
		},
		exec: func(ctx context.Context, tx pgx.Tx, text string, args ...any) error {
			_, err := tx.Exec(ctx, text, args...)
			return err
		},
	}
}

func sqlAdapter(db *sql.DB, driver func(*sql.DB) postbox.Driver[*sql.Tx], insertEffect string) adapter[*sql.Tx] {
	return adapter[*sql.Tx]{
		driver:       driver(db),
		insertEffect: insertEffect,
		transact: func(ctx context.Context, body func(*sql.Tx) error) error {
			tx, err := db.BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			defer tx.Rollback()
			if err := body(tx); err != nil {
				return err
			}
			return tx.Commit()
		},
		exec: func(ctx context.Context, tx *sql.Tx, text string, args ...any) error {
			_, err := tx.ExecContext(ctx, text, args...)
			return err
		},
	}
}

func gormAdapter(db *gorm.DB) adapter[*gorm.DB] {
	return adapter[*gorm.DB]{
		driver: postboxsql.ORM(postboxsql.Postgres(must(db.DB())),
			func(tx *gorm.DB) any { return tx.Statement.ConnPool },
			func(ctx context.Context, sqlTx *sql.Tx) *gorm.DB {
				tx := db.WithContext(ctx)
				tx.Statement.ConnPool = sqlTx
				return tx
			}),
		insertEffect: insertMarked,
		transact: func(ctx context.Context, body func(*gorm.DB) error) error {
			return db.WithContext(ctx).Transaction(body)
		},
		exec: func(ctx context.Context, tx *gorm.DB, text string, args ...any) error {
			return tx.WithContext(ctx).Exec(text, args...).Error
		},
		outside: func(with string, use func(*gorm.DB) error) error {
			if with == "connection" {
				return db.Connection(use)
			}
			return use(db)
		},
	}
}
