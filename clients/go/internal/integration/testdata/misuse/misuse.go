// The compiler must reject exactly the marked lines.
package misuse

import (
	"context"
	"database/sql"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

type typed struct{}

func (typed) EventMeta() postbox.Meta { return postbox.Meta{} }

func withPgx(ctx context.Context, pool *pgxpool.Pool, pooled *pgxpool.Conn, conn *pgx.Conn, tx pgx.Tx) {
	pb := postbox.New(postboxpgx.Driver(pool), nil)
	pb.Publish(ctx, tx, postbox.EventOf(typed{}))
	pb.Publish(ctx, pool, postbox.Event{})   // refused
	pb.Publish(ctx, pooled, postbox.Event{}) // refused
	pb.Once(ctx, conn, "billing", "1")       // refused

	consumer := pb.NewConsumer("billing", nil)
	postbox.Handle(consumer, func(context.Context, pgx.Tx, typed, *postbox.Message) error { return nil })
	postbox.Handle(consumer, func(context.Context, *sql.Tx, typed, *postbox.Message) error { return nil }) // refused
	postbox.Handle(consumer, func(context.Context, pgx.Tx, string, *postbox.Message) error { return nil }) // refused
}

func listOf[Tx, E any](context.Context, Tx, []E) error { return nil }

func callFor[E any](context.Context, []E) error { return nil }

func withLists(consumer *postbox.Consumer[pgx.Tx]) {
	postbox.HandleBatch(consumer, listOf[pgx.Tx, postbox.Received[typed]])
	postbox.HandleBatch(consumer, listOf[pgx.Tx, postbox.Received[postbox.Typed]], postbox.TypeOf[typed]())
	postbox.HandleBatchWithoutTransaction(consumer, callFor[postbox.Received[typed]])

	postbox.HandleBatch(consumer, listOf[*sql.Tx, postbox.Received[typed]])                          // refused
	postbox.HandleBatch(consumer, listOf[pgx.Tx, typed])                                             // refused
	postbox.HandleBatch(consumer, callFor[postbox.Received[typed]])                                  // refused
	postbox.HandleBatch(consumer, listOf[pgx.Tx, postbox.Received[typed]], postbox.TypeOf[string]()) // refused
}

func withSQL(ctx context.Context, db *sql.DB, conn *sql.Conn, tx *sql.Tx) {
	pb := postbox.New(postboxsql.MySQL(db), nil)
	pb.Publish(ctx, tx, postbox.Event{})
	pb.Publish(ctx, db, postbox.Event{})   // refused
	pb.Publish(ctx, conn, postbox.Event{}) // refused
}
