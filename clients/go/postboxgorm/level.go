package postboxgorm

// This file turns a handler's Begin, Commit and Rollback into savepoints.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"gorm.io/gorm"

	"postbox/internal/adapter"
)

var (
	errOptions = errors.New("postbox: a nested transaction cannot have options; " +
		"hint: set the isolation level as the default of the pool's connections")
	errSibling  = errors.New("postbox: another nested transaction is open; hint: end that one first")
	errLeftOpen = errors.New("postbox: the handler left a nested transaction open; hint: commit it or roll it back")
)

// stack is what the levels of one transaction share.
type stack struct {
	tx   gorm.Tx
	pool *sql.DB
	// scope is nil for a request.
	scope     *adapter.Scope
	isRevoked atomic.Bool

	// mutex is never held during a statement, so that revoking does not wait.
	mutex sync.Mutex
	// open holds the levels that take statements, the outermost first.
	open   []*level
	misuse error
}

// level is a handler's transaction or a savepoint in it. It must be a whole [gorm.Tx]: prepared statements and
// plugins such as dbresolver would otherwise go to the pool.
type level struct {
	*stack
	// savepoint is empty for the outermost level.
	savepoint string
	// ctx is that of Begin, because Commit and Rollback take none.
	ctx context.Context
}

var _ interface {
	gorm.Tx
	gorm.ConnPoolBeginner
	gorm.GetDBConnector
} = (*level)(nil)

func newLevel(tx gorm.Tx, pool *sql.DB) *level {
	root := &level{stack: &stack{tx: tx, pool: pool}}
	root.open = []*level{root}
	return root
}

// BeginTx returns a closed level with its error, because GORM calls Commit and Rollback on the result in any case.
func (l *level) BeginTx(ctx context.Context, options *sql.TxOptions) (gorm.ConnPool, error) {
	nested := &level{stack: l.stack, ctx: context.WithoutCancel(ctx)}
	if options != nil && *options != (sql.TxOptions{}) {
		return nested, errOptions
	}
	if !l.admits() {
		return nested, sql.ErrTxDone
	}
	if err := l.push(nested); err != nil {
		return nested, err
	}

	_, err := l.tx.ExecContext(ctx, "SAVEPOINT "+nested.savepoint)
	if err != nil {
		nested.pop(nil)
	}
	return nested, err
}

func (l *level) Commit() error {
	if l.savepoint == "" && l.isOpen() {
		return adapter.ErrCommit
	}
	if !l.pop(errLeftOpen) {
		return sql.ErrTxDone
	}

	// As a failed commit would, a failed release undoes the level's writes.
	_, err := l.tx.ExecContext(l.ctx, "RELEASE SAVEPOINT "+l.savepoint)
	if err != nil {
		_ = l.undo()
	}
	return err
}

// Rollback leaves the outermost rollback to the library, which can then prove that a retry is safe.
func (l *level) Rollback() error {
	if !l.pop(nil) {
		return sql.ErrTxDone
	}
	if l.savepoint == "" {
		return nil
	}
	return l.undo()
}

// undo fails the handler if the level's writes may have stayed, because callers rarely check a rollback's error.
func (l *level) undo() error {
	_, err := l.tx.ExecContext(l.ctx, "ROLLBACK TO SAVEPOINT "+l.savepoint)
	if err == nil {
		_, err = l.tx.ExecContext(l.ctx, "RELEASE SAVEPOINT "+l.savepoint)
	}

	if err != nil {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		l.misuse = fmt.Errorf("postbox: cannot roll back a nested transaction: %w", err)
	}
	return err
}

// push refuses a second open child, whose committed writes the first one's rollback would undo.
func (l *level) push(nested *level) error {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	switch depth := slices.Index(l.open, l); {
	case depth < 0:
		return sql.ErrTxDone
	case depth < len(l.open)-1:
		return errSibling
	}

	nested.savepoint = fmt.Sprint("postbox_nested_", len(l.open))
	l.open = append(l.open, nested)
	return nil
}

// pop closes the level and its children, and reports whether it was open. An open child causes childMisuse.
func (l *level) pop(childMisuse error) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	depth := slices.Index(l.open, l)
	switch {
	case depth < 0:
		return false
	case depth == 0:
		l.misuse = adapter.ErrRollback
	case depth < len(l.open)-1 && childMisuse != nil:
		l.misuse = childMisuse
	}

	l.open = l.open[:depth]
	return true
}

func (l *level) isOpen() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()

	return slices.Contains(l.open, l)
}

func (s *stack) revoke(bool) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()

	if len(s.open) > 1 {
		s.misuse = errLeftOpen
	}
	s.open = nil
	s.isRevoked.Store(true)
	return s.misuse
}
