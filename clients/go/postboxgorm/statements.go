package postboxgorm

// This file passes a level's statements to its transaction, for as long as the level is open.

import (
	"context"
	"database/sql"
)

func (l *level) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	if !l.admits() {
		return nil, sql.ErrTxDone
	}
	return l.tx.ExecContext(ctx, query, args...)
}

func (l *level) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	if !l.admits() {
		return nil, sql.ErrTxDone
	}
	return l.tx.QueryContext(ctx, query, args...)
}

func (l *level) PrepareContext(ctx context.Context, query string) (*sql.Stmt, error) {
	if !l.admits() {
		return nil, sql.ErrTxDone
	}
	return l.tx.PrepareContext(ctx, query)
}

func (l *level) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	return l.tx.QueryRowContext(l.guard(ctx), query, args...)
}

func (l *level) StmtContext(ctx context.Context, stmt *sql.Stmt) *sql.Stmt {
	return l.tx.StmtContext(l.guard(ctx), stmt)
}

func (l *level) GetDBConn() (*sql.DB, error) { return l.pool, nil }

// admits reports whether a statement may start.
func (l *level) admits() bool {
	if l.isRevoked.Load() {
		l.scope.NoticeLate()
	}
	return l.isOpen()
}

// guard cancels the context of a closed level. Only database/sql can put an error into a Row or a Stmt.
func (l *level) guard(ctx context.Context) context.Context {
	if l.admits() {
		return ctx
	}

	ctx, cancel := context.WithCancel(ctx)
	cancel()
	return ctx
}
