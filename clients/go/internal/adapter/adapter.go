// Package adapter is the boundary between the library and the database drivers. It is internal, so that it can change
// in any release.
package adapter

import (
	"context"
	"errors"
	"fmt"
	"time"
)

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
	// Inlined is SQL with literals in place of Args, for a driver that can only batch text. It may be empty.
	Inlined string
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
	// PoolID is equal for all drivers of one pool.
	PoolID() any
	// TxID is equal for all handles and savepoints of one open transaction. It is nil if that is unknown, as for a mock.
	TxID(tx Tx) any
}

// Lender is a Driver that wraps a transaction before a handler gets it.
type Lender[Tx any] interface {
	// Lend wraps a transaction that the application has begun, and that Use has accepted.
	Lend(ctx context.Context, tx Tx) Handle[Tx]
}

// Binder is a Driver whose transactions carry a context.
type Binder[Tx any] interface {
	Bind(ctx context.Context, tx Tx) Tx
}

// Tracker is a Driver that notices a handler's statements even if they lack its context.
type Tracker interface {
	// Enter and leave are called on the handler's goroutine.
	Enter(scope *Scope) (leave func())
}

// Pool lends connections to workers and to the request middleware.
type Pool[Tx any] interface {
	Acquire(ctx context.Context) (Conn[Tx], error)
	// Size is the largest number of connections, or 0 if there is no limit.
	Size() int
}

// Guarded is a Pool that notices a write beside a handler's transaction only if the application has set it up for that.
type Guarded interface {
	// CheckGuard returns an error if the pool would not notice such a write.
	CheckGuard() error
}

// ErrNotDirect means that a connection leads to a pooler or another proxy, which may share its server session.
var ErrNotDirect = errors.New("the connection is not direct")

// Subscription is a request for the notifications of one channel.
type Subscription struct {
	Channel string
	// Timeout limits the setup.
	Timeout time.Duration
	// OwnSession is the application's statement that every connection has a server session of its own.
	OwnSession bool
	// Started is called once no notification can be missed any more.
	Started func()
}

// Listener is a Pool that can receive PostgreSQL's notifications.
type Listener interface {
	// Listen calls notify with each payload, until ctx ends or the connection fails. Without OwnSession, it
	// listens only on a direct connection, and otherwise returns ErrNotDirect.
	Listen(ctx context.Context, subscription Subscription, notify func(payload string)) error
}

// Session is a borrowed connection. Every call returns soon after its context has ended, even if the server is silent.
// The last call is Release or Discard.
type Session interface {
	// Querier works inside and outside a transaction, and after a handler has ended one.
	Querier
	// QueryAlone runs the statement in a READ COMMITTED transaction of its own.
	QueryAlone(ctx context.Context, statement Statement, each func(Row) error) error
	// Begin starts a transaction at the default isolation level, and runs the statements, which must have Inlined or
	// no arguments. The transaction outlives ctx.
	Begin(ctx context.Context, opening ...Statement) error
	// Commit runs the statements, and commits. The last one selects whether the transaction is still that of Begin.
	Commit(ctx context.Context, closing ...Statement) (isIntact bool, err error)
	Rollback(ctx context.Context) error
	// Release returns the connection to its pool. Its transaction must have ended.
	Release()
	// Discard closes the connection, even while a handler is using it.
	Discard()
}

// Conn is a Session whose transaction a handler can use.
type Conn[Tx any] interface {
	Session
	// Lend is called once, after Begin.
	Lend(ctx context.Context) Handle[Tx]
}

// Handle is a handler's access to a transaction.
type Handle[Tx any] struct {
	Tx Tx
	// Revoke makes further statements on Tx fail. isRunning says that the handler has not returned. After an error,
	// the transaction must not commit. After ErrBusy, the connection can only be discarded.
	Revoke func(isRunning bool) error
	// Confine makes statements fail once SQL has ended the transaction. It is nil if the driver cannot tell.
	Confine func()
}

// Unwrapped returns the handle for a type that cannot be wrapped, and that dies when its transaction ends.
func Unwrapped[Tx any](tx Tx) Handle[Tx] {
	return Handle[Tx]{Tx: tx, Revoke: func(bool) error { return nil }}
}

// The ways in which a handler can misuse its handle.
var (
	ErrBusy     = errors.New("postbox: the handler left a statement running; hint: close rows, and wait for goroutines")
	ErrCommit   = errors.New("postbox: a handler must not commit its transaction; hint: return, and postbox commits it")
	ErrRollback = errors.New("postbox: the handler rolled back its transaction; hint: return an error instead")
)

// ErrBusyOutside is ErrBusy for a handler that is known to have ended its transaction.
var ErrBusyOutside = fmt.Errorf("%w, and neither commit nor roll back", ErrBusy)
