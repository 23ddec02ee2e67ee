package postboxgorm

// This file notices a handler that writes through the application's *gorm.DB, and not through its transaction.

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"runtime"
	"sync"

	"gorm.io/gorm"

	"postbox/internal/adapter"
)

const callbackName = "postbox:write_beside_transaction"

// registering protects GORM's callbacks from concurrent calls of Driver.
var registering sync.Mutex

// running maps the goroutine of each running handler to its scope. A call such as db.Create(&row) has no context, so
// nothing else connects it to its handler.
var running sync.Map

// goroutineID returns the start of a stack trace, such as "goroutine 7 ".
func goroutineID() string {
	var trace [40]byte
	id, _, _ := bytes.Cut(trace[:runtime.Stack(trace[:], false)], []byte("["))
	return string(id)
}

// scopeOf looks for the goroutine only while a handler is running, because that takes some microseconds.
func scopeOf(ctx context.Context) *adapter.Scope {
	if scope, isSet := adapter.ScopeOf(ctx); isSet {
		return scope
	}

	var found any
	running.Range(func(_, _ any) bool {
		found, _ = running.Load(goroutineID())
		return false
	})
	scope, _ := found.(*adapter.Scope)
	return scope
}

// Enter implements [adapter.Tracker].
func (driver) Enter(scope *adapter.Scope) (leave func()) {
	id := goroutineID()
	outer, isNested := running.Swap(id, scope)

	return func() {
		if isNested {
			running.Store(id, outer)
		} else {
			running.Delete(id)
		}
	}
}

func (d driver) registerCallbacks() error {
	registering.Lock()
	defer registering.Unlock()

	callbacks := d.db.Callback()
	if callbacks.Raw().Get(callbackName) != nil {
		return nil
	}

	return errors.Join(
		callbacks.Create().Before("gorm:create").Register(callbackName, d.checkWrite),
		callbacks.Update().Before("gorm:update").Register(callbackName, d.checkWrite),
		callbacks.Delete().Before("gorm:delete").Register(callbackName, d.checkWrite),
		callbacks.Query().Before("gorm:query").Register(callbackName, d.checkSQL),
		callbacks.Row().Before("gorm:row").Register(callbackName, d.checkSQL),
		callbacks.Raw().Before("gorm:raw").Register(callbackName, d.checkSQL),

		callbacks.Create().After("gorm:create").Register(rollbackCallbackName, noticeRollback),
		callbacks.Update().After("gorm:update").Register(rollbackCallbackName, noticeRollback),
		callbacks.Delete().After("gorm:delete").Register(rollbackCallbackName, noticeRollback),
		callbacks.Query().After("gorm:query").Register(rollbackCallbackName, noticeRollback),
		callbacks.Row().After("gorm:row").Register(rollbackCallbackName, noticeRollback),
		callbacks.Raw().After("gorm:raw").Register(rollbackCallbackName, noticeRollback),
	)
}

func (d driver) checkWrite(db *gorm.DB) {
	_ = db.AddError(d.scopeBeside(db).NoticeWrite())
}

func (d driver) checkSQL(db *gorm.DB) {
	text := db.Statement.SQL.String()
	if text == "" { // GORM will build a SELECT
		return
	}

	if scope := d.scopeBeside(db); scope != nil && adapter.IsWrite(text) {
		_ = db.AddError(scope.NoticeWrite())
	}
}

// scopeBeside returns the scope of the handler beside whose transaction the statement runs, or nil.
func (d driver) scopeBeside(db *gorm.DB) *adapter.Scope {
	if db.Error != nil || db.DryRun || db.Statement.Context == nil {
		return nil
	}

	scope := scopeOf(db.Statement.Context)
	if scope == nil {
		return nil
	}

	pool, err := db.DB() // a plugin may have chosen another pool
	if err != nil {
		pool = d.pool
	}
	if !scope.IsBeside(pool, d.TxID(db)) {
		return nil
	}
	return scope
}

func (driver) TxID(tx *gorm.DB) any { return identify(unwrap(tx)) }

// identify returns nil for a plugin's wrapper, which may hide the handler's own transaction.
func identify(pool any) any {
	switch pool := pool.(type) {
	case *level:
		return identify(pool.tx)
	case *gorm.PreparedStmtTX:
		return identify(pool.Tx)
	case *gorm.PreparedStmtDB:
		return identify(pool.ConnPool)
	case *sql.Tx, *sql.Conn, *sql.DB:
		return pool
	default:
		return nil
	}
}
