package postboxpgx_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/internal/testkit"
	"postbox/postboxpgx"
)

type orderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o orderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: fmt.Sprint(o.ID)}
}

// openPool connects to a database in which postbox is installed.
func openPool(ctx context.Context) *pgxpool.Pool {
	pool, err := postboxpgx.NewPool(ctx, testkit.ExampleURL())
	if err != nil {
		panic(err)
	}
	return pool
}

// Publish an event in the transaction that saves your data. It is delivered if and only if that transaction commits.
func Example_publish() {
	ctx := context.Background()
	pool := openPool(ctx)
	defer pool.Close()
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	tx, err := pool.Begin(ctx)
	if err != nil {
		panic(err)
	}
	defer tx.Rollback(ctx)

	event := postbox.EventOf(orderPlaced{ID: 42, Total: 10})
	event.Headers = map[string]string{"tenant_id": "acme"}
	if _, err := pb.Publish(ctx, tx, event); err != nil {
		panic(err)
	}

	// A test can read what the transaction has published.
	published, err := pb.Published(ctx, tx)
	if err != nil {
		panic(err)
	}
	for _, message := range published {
		fmt.Println(message.Type, message.Headers["tenant_id"], string(message.Payload))
	}

	if err := tx.Commit(ctx); err != nil {
		panic(err)
	}
	// Output: order.placed acme {"id":42,"total":10}
}

// A consumer runs each handler in a transaction that also records the event as applied.
func Example_consumer() {
	ctx := context.Background()
	pool := openPool(ctx)
	defer pool.Close()
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	// In production, `postbox run` fills the consumer's queue.
	name := testkit.Register(ctx, pool)
	testkit.Receive(ctx, pool, name, "order.placed", "application/json", `{"id": 42, "total": 10}`)

	consumer := pb.NewConsumer(name, nil)
	postbox.Handle(consumer, func(_ context.Context, _ pgx.Tx, order orderPlaced, _ *postbox.Message) error {
		fmt.Println("billing", order.Total, "for order", order.ID)
		return nil
	})

	// A service calls Run instead, which also waits for new events.
	if err := consumer.RunUntilEmpty(ctx); err != nil {
		panic(err)
	}
	// Output: billing 10 for order 42
}

// A consumer's middleware runs inside the handler's transaction, so it can set the tenant for row-level security.
func Example_consumerMiddleware() {
	ctx := context.Background()
	pool := openPool(ctx)
	defer pool.Close()
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	consumer := pb.NewConsumer("billing", nil)
	consumer.Use(func(next postbox.Handler[pgx.Tx]) postbox.Handler[pgx.Tx] {
		return func(ctx context.Context, tx pgx.Tx, message *postbox.Message) error {
			_, err := tx.Exec(ctx, "SELECT set_config('app.tenant', $1, true)", message.Headers["tenant_id"])
			if err != nil {
				return err
			}
			return next(ctx, tx, message)
		}
	})

	var tenant string
	consumer.HandleOther(func(ctx context.Context, tx pgx.Tx, _ *postbox.Message) error {
		return tx.QueryRow(ctx, "SHOW app.tenant").Scan(&tenant)
	})

	tx, err := pool.Begin(ctx)
	if err != nil {
		panic(err)
	}
	defer tx.Rollback(ctx)

	// Deliver runs the middleware and the handler without a queue.
	event := postbox.EventOf(orderPlaced{ID: 42, Total: 10})
	event.Headers = map[string]string{"tenant_id": "acme"}
	if err := consumer.Deliver(ctx, tx, event); err != nil {
		panic(err)
	}

	fmt.Println("the handler ran for", tenant)
	// Output: the handler ran for acme
}

// In a consumer loop of your own, the inbox recognises an event that arrives again.
func Example_inbox() {
	ctx := context.Background()
	pool := openPool(ctx)
	defer pool.Close()
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	for _, eventID := range []string{"evt_1", "evt_1", "evt_2"} {
		err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			isNew, err := pb.Once(ctx, tx, "hooks", eventID)
			if err != nil || !isNew {
				return err
			}

			fmt.Println("applying", eventID)
			return nil
		})
		if err != nil {
			panic(err)
		}
	}
	// Output:
	// applying evt_1
	// applying evt_2
}

// The HTTP middleware runs a request once per Idempotency-Key, and replays its response to a retry.
func Example_idempotentRequests() {
	ctx := context.Background()
	pool := openPool(ctx)
	defer pool.Close()
	pb := postbox.New(postboxpgx.Driver(pool), nil)

	once := pb.Idempotent("order.place", nil)
	route := once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tx, err := pb.RequestTx(r.Context())
		if err == nil {
			_, err = pb.Publish(r.Context(), tx, postbox.EventOf(orderPlaced{ID: 43, Total: 10}))
		}
		if err != nil {
			http.Error(w, "cannot place the order", http.StatusInternalServerError)
			return
		}

		fmt.Println("placing the order")
		w.WriteHeader(http.StatusCreated)
	}))

	for range 2 {
		request := httptest.NewRequest(http.MethodPost, "/orders", nil)
		request.Header.Set("Idempotency-Key", "k1")

		response := httptest.NewRecorder()
		route.ServeHTTP(response, request)
		fmt.Println(response.Code, "replayed:", response.Header().Get("Idempotency-Replayed") == "true")
	}
	// Output:
	// placing the order
	// 201 replayed: false
	// 201 replayed: true
}
