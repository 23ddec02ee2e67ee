package main

import (
	"cmp"
	"context"
	"database/sql"
	"log"
	"net/url"
	"os"
	"strconv"
	"strings"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"postbox"
	_ "postbox/dev/sqlite"
	"postbox/postboxgorm"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

var (
	behindPooler = os.Getenv("POOLER") == "1"
	poolSize     = must(strconv.Atoi(cmp.Or(os.Getenv("POOL_SIZE"), "10")))
)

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
	commit       func(context.Context, Tx) error
	rollback     func(context.Context, Tx) error
	// nest runs body in a nested transaction. It is nil if that takes plain SQL.
	nest func(ctx context.Context, tx Tx, body func(Tx) error) error
	// serializable runs body at that isolation level. It is nil if that takes plain SQL.
	serializable func(tx Tx, body func(Tx) error) error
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
		config := must(pgxpool.ParseConfig(pgxURL))
		config.MaxConns = int32(poolSize)
		config.ConnConfig.Tracer = postboxpgx.Tracer()
		run(pgxAdapter(must(pgxpool.NewWithConfig(context.Background(), config))))
	case "stdlib":
		run(sqlAdapter(must(sql.Open("pgx", pgxURL)), postboxsql.Postgres, insertNumbered))
	case "libpq":
		run(sqlAdapter(must(sql.Open("postgres", pqURL)), postboxsql.Postgres, insertNumbered))
	case "gorm":
		run(gormAdapter(must(gorm.Open(postgres.Open(pgxURL), &gorm.Config{Logger: logger.Discard}))))
	case "orm":
		run(ormAdapter(must(gorm.Open(postgres.Open(pgxURL), &gorm.Config{Logger: logger.Discard}))))
	case "mysql":
		run(sqlAdapter(must(sql.Open("mysql", mysqlDSN(address))), postboxsql.MySQL, insertMarked))
	case "gorm-mysql":
		run(gormAdapter(must(gorm.Open(mysql.Open(mysqlDSN(address)), &gorm.Config{Logger: logger.Discard}))))
	case "sqlite":
		dsn := "file:" + strings.TrimPrefix(address, "sqlite:") + "?_txlock=immediate&_pragma=busy_timeout(60000)"
		run(sqlAdapter(must(sql.Open("sqlite", dsn)), postboxsql.SQLite, insertMarked))
	default:
		log.Fatalf("unknown adapter %q", name)
	}
}

func mysqlDSN(address string) string {
	u := must(url.Parse(address))
	return u.User.String() + "@tcp(" + u.Host + ")" + u.Path
}

func pgxAdapter(pool *pgxpool.Pool) adapter[pgx.Tx] {
	return adapter[pgx.Tx]{
		driver:       postboxpgx.Driver(pool),
		insertEffect: insertNumbered,
		commit:       func(ctx context.Context, tx pgx.Tx) error { return tx.Commit(ctx) },
		rollback:     func(ctx context.Context, tx pgx.Tx) error { return tx.Rollback(ctx) },
		nest: func(ctx context.Context, tx pgx.Tx, body func(pgx.Tx) error) error {
			return pgx.BeginFunc(ctx, tx, body)
		},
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
	db.SetMaxOpenConns(poolSize)
	db.SetMaxIdleConns(poolSize)

	return adapter[*sql.Tx]{
		driver:       driver(db),
		insertEffect: insertEffect,
		commit:       func(_ context.Context, tx *sql.Tx) error { return tx.Commit() },
		rollback:     func(_ context.Context, tx *sql.Tx) error { return tx.Rollback() },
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

// ormAdapter uses GORM through the adapter for any ORM.
func ormAdapter(db *gorm.DB) adapter[*gorm.DB] {
	a := gormAdapter(db)
	a.driver = postboxsql.ORM(postboxsql.Postgres(must(db.DB())),
		func(tx *gorm.DB) any { return tx.Statement.ConnPool },
		func(ctx context.Context, sqlTx *sql.Tx) *gorm.DB {
			tx := db.WithContext(ctx)
			tx.Statement.ConnPool = sqlTx
			return tx
		})
	a.nest = func(_ context.Context, tx *gorm.DB, body func(*gorm.DB) error) error { return tx.Transaction(body) }
	return a
}

func runAndCommit(tx *gorm.DB, body func(*gorm.DB) error) error {
	if tx.Error != nil {
		return tx.Error
	}
	defer tx.Rollback()

	if err := body(tx); err != nil {
		return err
	}
	return tx.Commit().Error
}

func gormAdapter(db *gorm.DB) adapter[*gorm.DB] {
	must(db.DB()).SetMaxOpenConns(poolSize)
	must(db.DB()).SetMaxIdleConns(poolSize)

	return adapter[*gorm.DB]{
		driver:   must(postboxgorm.Driver(db)),
		commit:   func(_ context.Context, tx *gorm.DB) error { return tx.Commit().Error },
		rollback: func(_ context.Context, tx *gorm.DB) error { return tx.Rollback().Error },
		nest: func(_ context.Context, tx *gorm.DB, body func(*gorm.DB) error) error {
			return runAndCommit(tx.Begin(), body)
		},
		serializable: func(tx *gorm.DB, body func(*gorm.DB) error) error {
			return runAndCommit(tx.Begin(&sql.TxOptions{Isolation: sql.LevelSerializable}), body)
		},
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
