package tests

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"strings"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"postbox"
	"postbox/postboxgorm"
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

type invoice struct {
	ID   int64
	Note string
}

// openGORM gives invoices a new table, and returns the function that removes and returns their notes.
func openGORM(t *testing.T, prepares bool) (*gorm.DB, func() string) {
	prefix := "t" + strings.ToLower(rand.Text())
	config := &gorm.Config{
		PrepareStmt:    prepares,
		Logger:         logger.Discard,
		NamingStrategy: schema.NamingStrategy{TablePrefix: prefix},
	}
	db := must(gorm.Open(postgres.Open(databaseURL(t)), config))
	check(db.Migrator().CreateTable(&invoice{}))
	t.Cleanup(func() {
		check(db.Migrator().DropTable(&invoice{}))
		must(db.DB()).Close()
	})

	return db, func() string {
		var notes []string
		check(db.Raw("DELETE FROM " + prefix + "invoices RETURNING note").Scan(&notes).Error)
		return strings.Join(notes, "")
	}
}

func createInOwnTransaction(tx *gorm.DB) error {
	t := tx.Begin()
	t.Create(&invoice{Note: "a"})
	return t.Commit().Error
}

var errFailed = errors.New("it failed")

var gormHandlers = map[string]struct {
	handler func(*gorm.DB) error
	notes   string
	reason  string
}{
	"a helper commits": {notes: "a", handler: createInOwnTransaction},
	"a helper commits in a closure": {notes: "a", handler: func(tx *gorm.DB) error {
		return tx.Transaction(createInOwnTransaction)
	}},
	"a failure follows a helper's commit": {reason: "it failed", handler: func(tx *gorm.DB) error {
		return errors.Join(createInOwnTransaction(tx), errFailed)
	}},
	"a rollback undoes an inner commit": {notes: "b", handler: func(tx *gorm.DB) error {
		t := tx.Begin()
		check(createInOwnTransaction(t))
		t.Rollback()
		return tx.Create(&invoice{Note: "b"}).Error
	}},
	"prepared and chained statements stay inside": {reason: "it failed", handler: func(tx *gorm.DB) error {
		check(tx.Session(&gorm.Session{PrepareStmt: true}).Create(&invoice{Note: "a"}).Error)
		check(tx.Save(&invoice{ID: 99, Note: "b"}).Error)
		return errFailed
	}},
	"a helper forgets to commit": {reason: "left a nested transaction open", handler: func(tx *gorm.DB) error {
		return tx.Begin().Create(&invoice{Note: "a"}).Error
	}},
	"two helpers overlap": {reason: "another nested transaction", handler: func(tx *gorm.DB) error {
		defer tx.Begin().Rollback()
		return createInOwnTransaction(tx)
	}},
	"a helper wants another isolation level": {reason: "cannot have options", handler: func(tx *gorm.DB) error {
		return tx.Begin(&sql.TxOptions{Isolation: sql.LevelSerializable}).Commit().Error
	}},
	"the handler commits": {reason: "must not commit", handler: func(tx *gorm.DB) error {
		return tx.Create(&invoice{Note: "a"}).Commit().Error
	}},
}

func TestGORMNestsWithSavepoints(t *testing.T) {
	for _, prepares := range []bool{false, true} {
		db, takeNotes := openGORM(t, prepares)
		driver := must(postboxgorm.Driver(db))

		for name, c := range gormHandlers {
			t.Run(name, func(t *testing.T) {
				reason := apply(t, driver, func(_ context.Context, tx *gorm.DB) error { return c.handler(tx) })
				contains(t, reason, c.reason)
				equal(t, reason == "", c.reason == "")
				equal(t, takeNotes(), c.notes)

				worker := postbox.New(driver, nil).NewWorker("billing", nil)
				worker.HandleOther(func(_ context.Context, tx *gorm.DB, _ *postbox.Message) error {
					return c.handler(tx)
				})
				err := db.Transaction(func(tx *gorm.DB) error { return worker.Deliver(t.Context(), tx, marked()) })
				equal(t, err == nil, c.reason == "")
				equal(t, takeNotes(), c.notes)
			})
		}
	}
}

func TestTheAdapterForAnyORMDoesNotLoseAHelpersEvent(t *testing.T) {
	db, takeNotes := openGORM(t, false)
	driver := postboxsql.ORM(postboxsql.Postgres(must(db.DB())),
		func(tx *gorm.DB) any { return tx.Statement.ConnPool },
		func(ctx context.Context, sqlTx *sql.Tx) *gorm.DB {
			tx := db.WithContext(ctx)
			tx.Statement.ConnPool = sqlTx
			return tx
		})

	reason := apply(t, driver, func(_ context.Context, tx *gorm.DB) error { return createInOwnTransaction(tx) })
	contains(t, reason, "dead")
	equal(t, takeNotes(), "")
}
