// Package postboxgorm connects postbox to GORM.
package postboxgorm

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"postbox"
	"postbox/internal/adapter"
	"postbox/postboxsql"
)

// Driver returns the driver for [postbox.New]. It fails unless db is a pool for PostgreSQL, MySQL or SQLite.
//
// In a handler's transaction, Begin and Transaction make savepoints, so helpers that manage their own transaction work
// unchanged. Only postbox can commit the outermost transaction.
//
// Driver adds callbacks to db, which notice a handler's write through it, and MySQL's deadlocks. Call it before other
// goroutines use db.
func Driver(db *gorm.DB) (postbox.Driver[*gorm.DB], error) {
	pool, err := db.DB()
	if err != nil {
		return nil, fmt.Errorf("postbox: GORM has no connection pool: %w", err)
	}

	d := driver{db: db, pool: pool}
	switch db.Name() {
	case "postgres":
		d.base = postboxsql.Postgres(pool)
	case "mysql":
		d.base = postboxsql.MySQL(pool)
	case "sqlite":
		d.base = postboxsql.SQLite(pool)
	default:
		return nil, fmt.Errorf("postbox: GORM's dialect is %q: %w", db.Name(), errors.ErrUnsupported)
	}

	d.Driver = postboxsql.ORM(d.base, unwrap, nil)
	if err := d.registerCallbacks(); err != nil {
		return nil, fmt.Errorf("postbox: cannot register GORM's callbacks: %w", err)
	}
	return d, nil
}

type driver struct {
	// Driver provides Database, PoolID and Use.
	postbox.Driver[*gorm.DB]
	base postbox.Driver[*sql.Tx]
	db   *gorm.DB
	pool *sql.DB
}

func unwrap(tx *gorm.DB) any {
	if tx == nil || tx.Statement == nil {
		return nil
	}
	return tx.Statement.ConnPool
}

func (d driver) Pool() adapter.Pool[*gorm.DB] { return d }

func (d driver) Size() int { return d.base.Pool().Size() }

func (d driver) Acquire(ctx context.Context) (adapter.Conn[*gorm.DB], error) {
	pooled, err := d.base.Pool().Acquire(ctx)
	if err != nil {
		return nil, err
	}
	return conn{pooled, d}, nil
}

func (driver) Bind(ctx context.Context, tx *gorm.DB) *gorm.DB { return tx.WithContext(ctx) }

func (d driver) Lend(ctx context.Context, tx *gorm.DB) adapter.Handle[*gorm.DB] {
	switch inner := tx.Statement.ConnPool.(type) {
	case *gorm.PreparedStmtTX: // MySQL cannot prepare a savepoint
		return d.lend(ctx, tx, inner.Tx)
	case gorm.Tx:
		return d.lend(ctx, tx, inner)
	default:
		return adapter.Unwrapped(tx)
	}
}

func (d driver) lend(ctx context.Context, db *gorm.DB, tx gorm.Tx) adapter.Handle[*gorm.DB] {
	root := newLevel(tx, d.pool)
	root.scope, _ = adapter.ScopeOf(ctx)

	// GORM's default transaction would cost each write a savepoint, and then point its statement back at the pool.
	session := db.Session(&gorm.Session{Context: ctx, SkipDefaultTransaction: true})
	session.Statement.ConnPool = root
	return adapter.Handle[*gorm.DB]{Tx: session, Revoke: root.revoke}
}

type conn struct {
	adapter.Conn[*sql.Tx]
	driver driver
}

func (c conn) Lend(ctx context.Context) adapter.Handle[*gorm.DB] {
	inner := c.Conn.Lend(ctx)
	outer := c.driver.lend(ctx, c.driver.db, inner.Tx)

	revoke := func(isRunning bool) error { return cmp.Or(outer.Revoke(isRunning), inner.Revoke(isRunning)) }
	return adapter.Handle[*gorm.DB]{Tx: outer.Tx, Revoke: revoke}
}
