package postboxpgx

import (
	"context"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"postbox/internal/adapter"
)

// lentTx is the transaction that a handler gets, or a savepoint in it. Each statement passes the gate.
type lentTx struct {
	pgx.Tx
	gate     *gate
	isNested bool
}

func lend(tx pgx.Tx, gate *gate) adapter.Handle[pgx.Tx] {
	return adapter.Handle[pgx.Tx]{Tx: &lentTx{Tx: tx, gate: gate}, Revoke: gate.revoke, Confine: gate.confine}
}

// pass runs a call that has finished with the connection when it returns.
func pass[T any](gate *gate, call func() (T, error)) (result T, err error) {
	if !gate.enter() {
		return result, pgx.ErrTxClosed
	}
	defer gate.leave()

	return call()
}

func (t *lentTx) isOpen() bool {
	result, _ := pass(t.gate, func() (bool, error) { return isOpen(t.Tx), nil })
	return result
}

func (t *lentTx) Begin(ctx context.Context) (pgx.Tx, error) {
	nested, err := pass(t.gate, func() (pgx.Tx, error) { return t.Tx.Begin(ctx) })
	if err != nil {
		return nil, err
	}
	return &lentTx{Tx: nested, gate: t.gate, isNested: true}, nil
}

func (t *lentTx) Commit(ctx context.Context) error {
	if !t.isNested {
		return adapter.ErrCommit
	}

	_, err := pass(t.gate, func() (any, error) { return nil, t.Tx.Commit(ctx) })
	return err
}

// Rollback leaves the outermost rollback to the library, which can then prove that a retry is safe.
func (t *lentTx) Rollback(ctx context.Context) error {
	if !t.isNested && t.gate.rollBack() {
		return nil
	}

	_, err := pass(t.gate, func() (any, error) { return nil, t.Tx.Rollback(ctx) })
	return err
}

func (t *lentTx) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	return pass(t.gate, func() (pgconn.CommandTag, error) { return t.Tx.Exec(ctx, sql, args...) })
}

func (t *lentTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	return pass(t.gate, func() (*pgconn.StatementDescription, error) { return t.Tx.Prepare(ctx, name, sql) })
}

func (t *lentTx) CopyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource,
) (int64, error) {
	return pass(t.gate, func() (int64, error) { return t.Tx.CopyFrom(ctx, table, columns, source) })
}

func (t *lentTx) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	if !t.gate.enter() {
		return refused(&pgx.Batch{}).Query()
	}

	rows, err := t.Tx.Query(ctx, sql, args...)
	if err != nil {
		t.gate.leave()
		return rows, err
	}
	return &lentRows{rows, sync.OnceFunc(t.gate.leave)}, nil
}

func (t *lentTx) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	if !t.gate.enter() {
		return refused(&pgx.Batch{}).QueryRow()
	}
	return &lentRow{t.Tx.QueryRow(ctx, sql, args...), sync.OnceFunc(t.gate.leave)}
}

func (t *lentTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	if !t.gate.enter() {
		return refused(batch)
	}
	return &lentBatch{t.Tx.SendBatch(ctx, batch), sync.OnceFunc(t.gate.leave)}
}

// Conn returns nil once the connection may serve another transaction.
func (t *lentTx) Conn() *pgx.Conn {
	if !t.gate.bypass() {
		return nil
	}
	return t.Tx.Conn()
}

func (t *lentTx) LargeObjects() pgx.LargeObjects {
	if !t.gate.bypass() {
		var batch pgx.Batch
		batch.BeginTx(pgx.TxOptions{})
		return refused(&batch).Tx().LargeObjects() // those of a closed transaction
	}
	return t.Tx.LargeObjects()
}

func refused(batch *pgx.Batch) pgx.BatchResults {
	return pgx.FailedBatchResults(batch, pgx.ErrTxClosed)
}
