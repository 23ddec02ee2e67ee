package postboxpgx

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/internal/adapter"
)

// querier runs statements in a transaction or on a connection.
type querier struct {
	db interface {
		Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
		Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	}
}

func (q querier) Exec(ctx context.Context, statement adapter.Statement) (int64, error) {
	tag, err := q.db.Exec(ctx, statement.SQL, statement.Args...)
	return tag.RowsAffected(), markClosed(err)
}

func (q querier) Query(ctx context.Context, statement adapter.Statement, each func(adapter.Row) error) error {
	rows, err := q.db.Query(ctx, statement.SQL, statement.Args...)
	if err != nil {
		return markClosed(err)
	}
	return read(rows, each)
}

func read(rows pgx.Rows, each func(adapter.Row) error) error {
	defer rows.Close()
	for rows.Next() {
		if err := each(rows); err != nil {
			return err
		}
	}
	return rows.Err()
}

func markClosed(err error) error {
	if errors.Is(err, pgx.ErrTxClosed) {
		return &postbox.Error{Kind: postbox.ErrNotInTransaction, Err: err}
	}
	return err
}

type conn struct {
	querier
	pooled *pgxpool.Conn
}

func (c conn) QueryAlone(ctx context.Context, statement adapter.Statement, each func(adapter.Row) error) error {
	var batch pgx.Batch // one round trip
	batch.Queue("BEGIN ISOLATION LEVEL READ COMMITTED")
	batch.Queue(statement.SQL, statement.Args...).Query(func(rows pgx.Rows) error { return read(rows, each) })
	batch.Queue("COMMIT")
	// An error can leave the transaction open. The pool then closes the connection at its release.
	return c.pooled.SendBatch(ctx, &batch).Close()
}

func (c conn) Begin(ctx context.Context) (adapter.Transaction[pgx.Tx], error) {
	tx, err := c.pooled.Begin(ctx)
	return adapter.Transaction[pgx.Tx]{
		Querier:  querier{tx},
		Tx:       lentTx{tx},
		Commit:   func() error { return tx.Commit(ctx) },
		Rollback: func() { cleanUp(ctx, tx.Rollback) },
	}, err
}

func (c conn) Release() { c.pooled.Release() }

// lentTx is the transaction that a handler gets. Its commit would mark a whole batch as applied, including the events
// that no handler has seen yet.
type lentTx struct{ pgx.Tx }

func (lentTx) Commit(context.Context) error {
	return errors.New("postbox: a handler must not commit its transaction; hint: return, and postbox commits it")
}
