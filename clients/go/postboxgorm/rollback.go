package postboxgorm

// This file notices that MySQL has rolled a handler's transaction back. The server remembers only the error of the last
// statement, and GORM sends a further one when a nested transaction fails.

import (
	"gorm.io/gorm"

	"postbox/internal/inspect"
)

const rollbackCallbackName = "postbox:notice_rollback"

// noticeRollback closes all levels, so that the event is retried even if the handler hides or swallows the error.
func noticeRollback(db *gorm.DB) {
	l, isLent := db.Statement.ConnPool.(*level)
	if !isLent || l.scope == nil || !inspect.IsRolledBack(db.Error) {
		return
	}

	l.mutex.Lock()
	defer l.mutex.Unlock()

	l.open = nil
	l.misuse = db.Error
}
