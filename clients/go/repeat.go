package postbox

// A repeat is an event that `postbox consumers rebuild` delivers again. Its handler has already published its events
// once, so they must not be stored a second time. PostgreSQL sees to that by itself. On MySQL the library runs the
// INSERT, so this file recognises the transaction of a repeat's handler.

import (
	"context"
	"errors"
	"sync"

	"postbox/internal/adapter"
)

var errUnknownTransaction = errors.New("postbox: the handler repeats an event for a rebuild, and the library cannot " +
	"tell whether this is the handler's transaction; hint: pass the tx that the handler got, and make the function " +
	"unwrap of postboxsql.ORM return the *sql.Tx")

// repeating has the id of each transaction whose handler is running for a repeat. It is global, because a handler may
// publish through any client, and with any context.
var repeating sync.Map

// callMarked marks the scope's transaction during the call, if that is for a repeat.
func callMarked(scope *adapter.Scope, isRepeat bool, call func() error) error {
	if isRepeat {
		beginRepeat(scope)
		defer endRepeat(scope)
	}
	return call()
}

// beginRepeat marks the scope's transaction until endRepeat.
func beginRepeat(scope *adapter.Scope) {
	scope.IsRepeat.Store(true)
	if scope.TxID != nil {
		repeating.Store(scope.TxID, true)
	}
}

func endRepeat(scope *adapter.Scope) {
	if scope.IsRepeat.Swap(false) {
		repeating.Delete(scope.TxID)
	}
}

// writerFor returns the statements that publish in tx.
func (c *Client[Tx]) writerFor(ctx context.Context, tx Tx) (outboxWriter, error) {
	m, isMySQL := c.dialect.(mysql)
	if !isMySQL {
		return c.dialect, nil
	}

	txID := c.driver.TxID(tx)
	if _, isRepeat := repeating.Load(txID); isRepeat {
		return mysqlRepeat{m}, nil
	}

	// A wrong guess would either lose the event or store it twice.
	scope, _ := adapter.ScopeOf(ctx)
	if scope != nil && scope.IsRepeat.Load() && (txID == nil || scope.TxID == nil) {
		return nil, errUnknownTransaction
	}
	return m, nil
}

// mysqlRepeat checks its arguments as usual, but stores nothing and takes no lock.
type mysqlRepeat struct{ dialect mysql }

func (mysqlRepeat) publish(_ context.Context, _ adapter.Querier, rows []outboxRow) error {
	return checkTextLengths(rows)
}

func (r mysqlRepeat) nextSeq(ctx context.Context, q adapter.Querier, of aggregate) (int64, error) {
	return queryValue[int64](ctx, q, statement(`
		SELECT coalesce(max(greatest(drawn, coalesce(published, 0))), 0) + 1
		FROM `+r.dialect.database+`.outbox_sequence
		WHERE aggregate_key = `+mysqlKey, sequenceKey(of)))
}
