package interop

// On MySQL, the library itself keeps a repeat's handler from publishing again. These tests reach the handler's
// transaction in the ways that the conformance suite does not.

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"

	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
	"postbox/postboxgorm"
	"postbox/postboxsql"
)

const storedByPublish = "SELECT (SELECT count(*) FROM @outbox) + (SELECT count(*) FROM @outbox_sequence)"

// withRepeat returns a queue whose event order.paid is a repeat, and the configuration of a client for it.
func withRepeat(t *testing.T) (mail, *postbox.Config) {
	m := onMySQL(t, "outbox")
	m.exec(placeAndPay)
	m.exec("UPDATE @queue SET is_repeat = true")

	config := *Quiet
	config.Schema = strings.TrimSuffix(m.dialect.Replace("@"), ".")
	return m, &config
}

func runRepeat[Tx any](t *testing.T, pb *postbox.Client[Tx], handler func(context.Context, Tx)) {
	calls := 0
	consumer := pb.NewConsumer("mail", nil)
	consumer.HandleType("order.paid", 1, func(ctx context.Context, tx Tx, _ *postbox.Message) error {
		handler(ctx, tx)
		calls++
		return nil
	})

	Check(consumer.RunUntilEmpty(t.Context()))
	Equal(t, calls, 1)
}

func TestARepeatStoresNothingThroughAnyClientOrContext(t *testing.T) {
	m, config := withRepeat(t)
	other := postbox.New(postboxsql.MySQL(nil), config)

	tooLong := Marked()
	tooLong.Type = strings.Repeat("a", 1001)

	var kept *sql.Tx
	runRepeat(t, m.client, func(ctx context.Context, tx *sql.Tx) {
		kept = tx
		Equal(t, Must(other.NextSeq(context.Background(), tx, "order", "1")), 1)
		Equal(t, len(Must(other.Publish(context.Background(), tx, Marked()))), 36)
		Is(t, ErrorOf(m.client.Publish(ctx, tx, tooLong)), postbox.ErrInvalidEvent)
	})

	Equal(t, m.value(storedByPublish), "0")
	Is(t, ErrorOf(m.client.Publish(t.Context(), kept, Marked())), postbox.ErrNotInTransaction)
}

func TestARepeatStoresNothingInANestedTransactionOfGORM(t *testing.T) {
	m, config := withRepeat(t)
	db := Must(gorm.Open(gormmysql.New(gormmysql.Config{Conn: m.db}), &gorm.Config{Logger: logger.Discard}))
	pb := postbox.New(Must(postboxgorm.Driver(db)), config)

	runRepeat(t, pb, func(ctx context.Context, tx *gorm.DB) {
		Check(tx.Transaction(func(nested *gorm.DB) error { return ErrorOf(pb.Publish(ctx, nested, Marked())) }))
	})
	Equal(t, m.value(storedByPublish), "0")
}

func TestARepeatRefusesToPublishInATransactionThatItCannotRecognise(t *testing.T) {
	type wrapper struct{ *sql.Tx }

	m, config := withRepeat(t)
	driver := postboxsql.ORM(postboxsql.MySQL(m.db),
		func(tx wrapper) any { return tx },
		func(_ context.Context, tx *sql.Tx) wrapper { return wrapper{tx} })
	pb := postbox.New(driver, config)

	runRepeat(t, pb, func(ctx context.Context, tx wrapper) {
		Contains(t, fmt.Sprint(ErrorOf(pb.Publish(ctx, tx, Marked()))), "return the *sql.Tx")
	})
	Equal(t, m.value(storedByPublish), "0")
}
