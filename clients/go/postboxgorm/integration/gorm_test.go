// Package integration tests postboxgorm on PostgreSQL. It is a package apart, so that users do not download
// GORM's PostgreSQL driver for it.
package integration

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxgorm"
	"postbox/postboxsql"
)

func TestMain(m *testing.M) { Main(m) }

func TestGORMWithSavepointsAndPreparedStatements(t *testing.T) {
	pool, _ := Connect(t, nil)
	for _, prepares := range []bool{false, true} {
		db := Must(gorm.Open(postgres.Open(DatabaseURL(t)), &gorm.Config{PrepareStmt: prepares}))
		sqlDB := Must(db.DB())
		defer sqlDB.Close()
		pb := postbox.New(postboxsql.ORM(postboxsql.Postgres(sqlDB),
			func(tx *gorm.DB) any { return tx.Statement.ConnPool },
			func(context.Context, *sql.Tx) *gorm.DB { return nil }), nil)

		kept, lost, undo := Marked(), Marked(), errors.New("undo")
		Check(db.Transaction(func(tx *gorm.DB) error {
			Is(t, tx.Transaction(func(nested *gorm.DB) error {
				Must(pb.Publish(t.Context(), nested, lost))
				return undo
			}), undo)
			Is(t, ErrorOf(pb.Publish(t.Context(), db, lost)), postbox.ErrNotInTransaction)
			return ErrorOf(pb.Publish(t.Context(), tx, kept))
		}))
		ended := db.Begin()
		Check(ended.Commit().Error)
		Is(t, ErrorOf(pb.Publish(t.Context(), ended, lost)), postbox.ErrNotInTransaction)
		Equal(t, [2]int{Committed(pool, kept), Committed(pool, lost)}, [2]int{1, 0})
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
	db := Must(gorm.Open(postgres.Open(DatabaseURL(t)), config))
	Check(db.Migrator().CreateTable(&invoice{}))
	t.Cleanup(func() {
		Check(db.Migrator().DropTable(&invoice{}))
		Must(db.DB()).Close()
	})

	return db, func() string {
		var notes []string
		Check(db.Raw("DELETE FROM " + prefix + "invoices RETURNING note").Scan(&notes).Error)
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
		Check(createInOwnTransaction(t))
		t.Rollback()
		return tx.Create(&invoice{Note: "b"}).Error
	}},
	"prepared and chained statements stay inside": {reason: "it failed", handler: func(tx *gorm.DB) error {
		Check(tx.Session(&gorm.Session{PrepareStmt: true}).Create(&invoice{Note: "a"}).Error)
		Check(tx.Save(&invoice{ID: 99, Note: "b"}).Error)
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
		driver := Must(postboxgorm.Driver(db))

		for name, c := range gormHandlers {
			t.Run(name, func(t *testing.T) {
				reason := Apply(t, driver, func(_ context.Context, tx *gorm.DB) error { return c.handler(tx) })
				Contains(t, reason, c.reason)
				Equal(t, reason == "", c.reason == "")
				Equal(t, takeNotes(), c.notes)

				consumer := postbox.New(driver, nil).NewConsumer("billing", nil)
				consumer.HandleOther(func(_ context.Context, tx *gorm.DB, _ *postbox.Message) error {
					return c.handler(tx)
				})
				err := db.Transaction(func(tx *gorm.DB) error { return consumer.Deliver(t.Context(), tx, Marked()) })
				Equal(t, err == nil, c.reason == "")
				Equal(t, takeNotes(), c.notes)
			})
		}
	}
}

func TestARequestThatBeginsAtAnotherIsolationLevelWritesNothing(t *testing.T) {
	db, takeNotes := openGORM(t, false)
	pb := postbox.New(Must(postboxgorm.Driver(db)), Quiet)

	Serve(t, pb, func(_ context.Context, tx *gorm.DB) {
		nested := tx.Begin(&sql.TxOptions{Isolation: sql.LevelSerializable})
		Contains(t, fmt.Sprint(nested.Create(&invoice{Note: "a"}).Commit().Error), "cannot have options")
	})
	Equal(t, takeNotes(), "")
}

func TestTheAdapterForAnyORMDoesNotLoseAHelpersEvent(t *testing.T) {
	db, takeNotes := openGORM(t, false)
	driver := postboxsql.ORM(postboxsql.Postgres(Must(db.DB())),
		func(tx *gorm.DB) any { return tx.Statement.ConnPool },
		func(ctx context.Context, sqlTx *sql.Tx) *gorm.DB {
			tx := db.WithContext(ctx)
			tx.Statement.ConnPool = sqlTx
			return tx
		})

	reason := Apply(t, driver, func(_ context.Context, tx *gorm.DB) error { return createInOwnTransaction(tx) })
	Contains(t, reason, "dead")
	Equal(t, takeNotes(), "")
}

func TestAHandlerStoresSchedules(t *testing.T) {
	db, _ := openGORM(t, true)
	CheckSchedules(t, Must(postboxgorm.Driver(db)))
}
