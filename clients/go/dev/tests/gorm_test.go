package tests

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"postbox"
	"postbox/postboxsql"
)

func TestGORMWithSavepointsAndPreparedStatements(t *testing.T) {
	pool, _ := connect(t, nil)
	for _, prepares := range []bool{false, true} {
		db := must(gorm.Open(postgres.Open(databaseURL(t)), &gorm.Config{PrepareStmt: prepares}))
		sqlDB := must(db.DB())
		defer sqlDB.Close()
		pb := postbox.New(postboxsql.ORM(postboxsql.Postgres(sqlDB),
			func(tx *gorm.DB) any { return tx.Statement.ConnPool },
			func(context.Context, *sql.Tx) *gorm.DB { return nil }), nil)

		kept, lost, undo := marked(), marked(), errors.New("undo")
		check(db.Transaction(func(tx *gorm.DB) error {
			is(t, tx.Transaction(func(nested *gorm.DB) error {
				must(pb.Publish(t.Context(), nested, lost))
				return undo
			}), undo)
			is(t, errorOf(pb.Publish(t.Context(), db, lost)), postbox.ErrNotInTransaction)
			return errorOf(pb.Publish(t.Context(), tx, kept))
		}))
		ended := db.Begin()
		check(ended.Commit().Error)
		is(t, errorOf(pb.Publish(t.Context(), ended, lost)), postbox.ErrNotInTransaction)
		equal(t, [2]int{committed(pool, kept), committed(pool, lost)}, [2]int{1, 0})
	}
}
