package postboxsql

import (
	"context"
	"database/sql"
	"errors"

	"postbox"
	"postbox/internal/adapter"
)

// executor is a transaction or a connection.
type executor interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

type querier struct{ db executor }

func (q querier) Exec(ctx context.Context, statement adapter.Statement) (int64, error) {
	result, err := q.db.ExecContext(ctx, statement.SQL, statement.Args...)
	if err != nil {
		return 0, markDone(err)
	}
	return result.RowsAffected()
}

func (q querier) Query(ctx context.Context, statement adapter.Statement, each func(adapter.Row) error) error {
	rows, err := q.db.QueryContext(ctx, statement.SQL, statement.Args...)
	if err != nil {
		return markDone(err)
	}
	defer rows.Close()
	for rows.Next() {
		if err := each(rows); err != nil {
			return err
		}
	}
	if err := rows.Err(); err != nil {
		return err
	}
	return rows.Close() // reads the remaining results of a MySQL procedure, which may be an error
}

func markDone(err error) error {
	if errors.Is(err, sql.ErrTxDone) {
		return &postbox.Error{Kind: postbox.ErrNotInTransaction, Err: err}
	}
	return err
}
