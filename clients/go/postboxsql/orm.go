package postboxsql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"reflect"

	"postbox"
	"postbox/internal/adapter"
)

// ORM returns a driver whose transactions are an ORM's own. base is one of this package's other drivers.
//
// unwrap returns what the ORM runs its statements on. Unless that has the methods ExecContext, QueryContext, Commit and
// Rollback of [sql.Tx], the client refuses it with [postbox.ErrNotInTransaction]. wrap makes the ORM use a transaction
// that a worker or the request middleware has begun. This works for GORM, although only the package postboxgorm lets
// a handler call Begin:
//
//	postboxsql.ORM(postboxsql.Postgres(sqlDB),
//		func(tx *gorm.DB) any { return tx.Statement.ConnPool },
//		func(ctx context.Context, sqlTx *sql.Tx) *gorm.DB {
//			tx := db.WithContext(ctx)
//			tx.Statement.ConnPool = sqlTx
//			return tx
//		})
func ORM[Tx any](
	base postbox.Driver[*sql.Tx], unwrap func(Tx) any, wrap func(context.Context, *sql.Tx) Tx,
) postbox.Driver[Tx] {
	return orm[Tx]{base, unwrap, wrap}
}

type orm[Tx any] struct {
	base   postbox.Driver[*sql.Tx]
	unwrap func(Tx) any
	wrap   func(context.Context, *sql.Tx) Tx
}

func (o orm[Tx]) Database() adapter.Database { return o.base.Database() }

func (o orm[Tx]) Use(tx Tx) (adapter.Querier, bool) {
	switch inner := o.unwrap(tx).(type) {
	case *sql.Tx: // nil after a failed Begin
		return o.base.Use(inner)
	case interface {
		executor
		driver.Tx
	}:
		return querier{inner}, true
	default:
		return nil, false
	}
}

func (o orm[Tx]) PoolID() any { return o.base.PoolID() }

func (o orm[Tx]) TxID(tx Tx) any {
	if o.unwrap == nil || reflect.ValueOf(&tx).Elem().IsZero() { // a program that only consumes needs no unwrap
		return nil
	}

	if inner, ok := o.unwrap(tx).(*sql.Tx); ok {
		return inner
	}
	return nil
}

func (o orm[Tx]) Pool() adapter.Pool[Tx] {
	if o.base.Pool() == nil {
		return nil
	}
	return o
}

func (o orm[Tx]) Size() int { return o.base.Pool().Size() }

func (o orm[Tx]) Acquire(ctx context.Context) (adapter.Conn[Tx], error) {
	pooled, err := o.base.Pool().Acquire(ctx)
	if err != nil {
		return nil, err
	}
	return ormConn[Tx]{pooled, o.wrap}, nil
}

type ormConn[Tx any] struct {
	adapter.Conn[*sql.Tx]
	wrap func(context.Context, *sql.Tx) Tx
}

func (c ormConn[Tx]) Lend(ctx context.Context) adapter.Handle[Tx] {
	inner := c.Conn.Lend(ctx)
	return adapter.Handle[Tx]{Tx: c.wrap(ctx, inner.Tx), Revoke: inner.Revoke}
}
