// Package postboxsql connects postbox to database/sql, and to ORMs that build on it.
//
// Each function returns a driver for [postbox.New]. Only workers and the request middleware use the [sql.DB], which may
// otherwise be nil.
package postboxsql

import (
	"context"
	"database/sql"

	"postbox"
	"postbox/internal/adapter"
)

// Postgres returns the driver for PostgreSQL, through pgx's stdlib or lib/pq.
func Postgres(db *sql.DB) postbox.Driver[*sql.Tx] { return sqlDriver{adapter.Postgres, db} }

// MySQL returns the driver for MySQL and MariaDB, through go-sql-driver/mysql.
func MySQL(db *sql.DB) postbox.Driver[*sql.Tx] { return sqlDriver{adapter.MySQL, db} }

// SQLite returns the driver for SQLite 3.38 or later, such as modernc.org/sqlite. SQLite has no workers.
func SQLite(db *sql.DB) postbox.Driver[*sql.Tx] { return sqlDriver{adapter.SQLite, db} }

type sqlDriver struct {
	database adapter.Database
	db       *sql.DB
}

func (d sqlDriver) Database() adapter.Database { return d.database }

func (sqlDriver) Use(tx *sql.Tx) (adapter.Querier, bool) { return querier{tx}, tx != nil }

func (d sqlDriver) PoolID() any { return d.db }

func (sqlDriver) TxID(tx *sql.Tx) any { return tx }

func (d sqlDriver) Pool() adapter.Pool[*sql.Tx] {
	if d.db == nil {
		return nil
	}
	return d
}

func (d sqlDriver) Size() int { return d.db.Stats().MaxOpenConnections }

// Acquire waits in a goroutine, because lib/pq ignores the context while it logs in.
func (d sqlDriver) Acquire(ctx context.Context) (adapter.Conn[*sql.Tx], error) {
	acquired := make(chan *conn)
	failed := make(chan error, 1)
	go func() {
		c, err := borrow(ctx, d.db, d.database)
		if err != nil {
			failed <- err
			return
		}

		select {
		case acquired <- c:
		case <-ctx.Done():
			c.Release()
		}
	}()

	select {
	case c := <-acquired:
		return c, nil
	case err := <-failed:
		return nil, err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
