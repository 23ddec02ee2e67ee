package postboxpgx

// A result occupies its connection until it is closed. These wrappers then leave the gate.

import "github.com/jackc/pgx/v5"

type lentRows struct {
	pgx.Rows
	leave func()
}

func (r *lentRows) Close() {
	r.Rows.Close()
	r.leave()
}

func (r *lentRows) Next() bool {
	hasRow := r.Rows.Next()
	if !hasRow {
		r.Close()
	}
	return hasRow
}

func (r *lentRows) Scan(dest ...any) error {
	err := r.Rows.Scan(dest...)
	if r.Err() != nil {
		r.Close()
	}
	return err
}

type lentRow struct {
	pgx.Row
	leave func()
}

func (r *lentRow) Scan(dest ...any) error {
	defer r.leave()
	return r.Row.Scan(dest...)
}

type lentBatch struct {
	pgx.BatchResults
	leave func()
}

func (b *lentBatch) Close() error {
	defer b.leave()
	return b.BatchResults.Close()
}
