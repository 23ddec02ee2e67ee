// Package adapter is the boundary between the library and the database drivers. It is internal, so that it can change
// in any release.
package adapter

import "context"

// Database is a SQL dialect.
type Database string

// The values are also the folders of the embedded schema.
const (
	Postgres Database = "postgres"
	MySQL    Database = "mysql"
	SQLite   Database = "sqlite"
)

// Statement is SQL with its arguments. Each argument is nil, a string, a []byte, an int64 or a bool, which every driver
// sends alike in every protocol mode.
type Statement struct {
	SQL  string
	Args []any
}

// Row is one row of a result.
type Row interface {
	Scan(dest ...any) error
}

// Querier runs statements on one connection.
type Querier interface {
	// Exec returns the number of rows that the statement changed.
	Exec(ctx context.Context, statement Statement) (int64, error)
	// Query calls each for every row.
	Query(ctx context.Context, statement Statement, each func(Row) error) error
}

// Driver adapts a database driver whose transactions have the type Tx.
type Driver[Tx any] interface {
	Database() Database
	// Use returns false if tx is known not to be an open transaction.
	Use(tx Tx) (Querier, bool)
	// Pool returns nil if the application has given none.
	Pool() Pool[Tx]
}

// Pool lends connections to workers and to the request middleware.
type Pool[Tx any] interface {
	Acquire(ctx context.Context) (Conn[Tx], error)
}

// Listener is a Pool that can receive PostgreSQL's notifications.
type Listener interface {
	// Listen calls notify with each payload, until ctx ends or the connection fails.
	Listen(ctx context.Context, channel string, notify func(payload string)) error
}

// Conn is a connection outside a transaction.
type Conn[Tx any] interface {
	Querier
	// QueryAlone runs the statement in a READ COMMITTED transaction of its own.
	QueryAlone(ctx context.Context, statement Statement, each func(Row) error) error
	// Begin uses the connection's default isolation level. The transaction may end when ctx does.
	Begin(ctx context.Context) (Transaction[Tx], error)
	Release()
}

// Transaction is a transaction that the library has begun.
type Transaction[Tx any] struct {
	Querier
	// Tx is what the application's handler gets.
	Tx     Tx
	Commit func() error
	// Rollback does nothing after a commit. If it fails, the driver closes the connection, which also rolls back.
	Rollback func()
}
