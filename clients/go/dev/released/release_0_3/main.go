// A program written against the library's first release (commit 53b560c). Never edit this file. If it stops compiling
// or passing, a change has broken users' programs. clients/README.md describes its database.
package main

//lint:file-ignore SA1019 A deprecated name must keep working.

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"reflect"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"go.opentelemetry.io/otel/propagation"

	"postbox"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

const (
	eventID  = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b"
	large    = 1<<53 + 1       // a float would round it
	deadline = 3 * time.Minute // long enough for a busy machine
)

type OrderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o OrderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: fmt.Sprint(o.ID), SchemaVersion: 1}
}

type shop struct {
	pool *pgxpool.Pool
	pb   *postbox.Client[pgx.Tx]
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()

	pool := must(pgxpool.New(ctx, os.Getenv("DATABASE_URL")))
	config := &postbox.Config{
		Schema:          "postbox",
		PayloadBytesMax: 1000,
		Propagator:      postbox.OpenTelemetry(propagation.TraceContext{}),
		Logger:          slog.Default(),
	}
	s := shop{pool: pool, pb: postbox.New(postboxpgx.Driver(pool), config)}

	s.migrate(ctx)
	s.publishing(ctx)
	s.typedErrors(ctx)
	s.inbox(ctx, webhook())
	s.handlerTestWithDatabaseSQL(ctx)
	s.idempotentRequest(ctx)
	s.workerWithRetries(ctx)
}

func (s shop) migrate(ctx context.Context) {
	tx := must(s.pool.Begin(ctx))
	must(tx.Exec(ctx, must(postbox.SchemaSQL("postgres", "requests"))))
	for _, statement := range must(postbox.SchemaStatements("postgres", "audit")) {
		must(tx.Exec(ctx, statement))
	}
	check(tx.Commit(ctx))
}

func (s shop) publishing(ctx context.Context) {
	tx := must(s.pool.Begin(ctx))
	defer tx.Rollback(ctx)

	seq := must(s.pb.NextSeq(ctx, tx, "order", "7"))
	event := postbox.EventOf(OrderPlaced{ID: 7, Total: large})
	event.ID = eventID
	event.AggregateSeq = &seq
	event.Headers = map[string]string{"tenant": "acme"}
	event.Delay = time.Hour
	event.Ordered = true
	expect(must(s.pb.Publish(postbox.WithCorrelationID(ctx, "req-7"), tx, event)), eventID)

	price := json.RawMessage(`{"total": 1.10}`)
	image := []byte{0, 255}
	ids := must(s.pb.PublishAll(ctx, tx, []postbox.Event{
		{Type: "cart.priced", AggregateType: "cart", AggregateID: "7", JSON: price, SchemaVersion: 2},
		{Type: "cart.drawn", AggregateType: "cart", AggregateID: "7", Binary: image, ContentType: "image/png"},
		{Type: "cart.deleted", AggregateType: "cart", AggregateID: "7", Destination: "carts", AvailableAt: time.Now()},
	}))
	check(s.pb.Audit(ctx, tx, "order", "7", "placed", map[string]string{"by": "ann"}))

	published := must(s.pb.Published(ctx, tx))
	placed := published[0]
	expect(must(postbox.PayloadOf[OrderPlaced](placed)), OrderPlaced{ID: 7, Total: large})
	expect(placed.AggregateType+"/"+placed.AggregateID, "order/7")
	expect(*placed.AggregateSeq, 1)
	expect(placed.Headers["tenant"], "acme")
	expect(placed.Headers["correlation_id"], "req-7")

	expect([]string{published[1].ID, published[2].ID, published[3].ID}, ids)
	expect(string(published[1].Payload), string(price))
	expect(published[1].SchemaVersion, 2)
	expect(published[2].Payload, image)
	expect(published[2].ContentType, "image/png")
	expect(published[3].Payload, nil)
	expect(texts(tx.Query(ctx, "SELECT action FROM postbox.audit")), []string{"placed"})
}

func (s shop) typedErrors(ctx context.Context) {
	publish := func(pb *postbox.Client[pgx.Tx], events ...postbox.Event) error {
		tx := must(s.pool.Begin(ctx))
		defer tx.Rollback(ctx)

		_, err := pb.PublishAll(ctx, tx, events)
		return err
	}

	seq := int64(1)
	numbered := postbox.Event{Type: "cart.opened", AggregateType: "cart", AggregateID: "7", AggregateSeq: &seq}
	invalid := postbox.Event{Type: "cart.priced", AggregateType: "cart", AggregateID: "7", JSON: math.NaN()}
	oversized := postbox.Event{Type: "cart.drawn", AggregateType: "cart", AggregateID: "7", Binary: make([]byte, 1001)}
	missing := postbox.New(postboxpgx.Driver(s.pool), &postbox.Config{Schema: "missing"})

	expectError(publish(s.pb, invalid), postbox.ErrInvalidEvent)
	expectError(publish(s.pb, oversized), postbox.ErrPayloadTooLarge)
	expectError(publish(missing, numbered), postbox.ErrNotInstalled)

	var conflict *postbox.Error
	expect(errors.As(publish(s.pb, numbered, numbered), &conflict), true)
	expectError(conflict, postbox.ErrSequenceConflict)
	expect(conflict.SQLState, "23505")

	tx := must(s.pool.Begin(ctx))
	_, err := s.pb.Once(ctx, tx, "hooks", "")
	expectError(err, postbox.ErrInvalidID)

	check(tx.Rollback(ctx))
	_, err = s.pb.Publish(ctx, tx, numbered)
	expectError(err, postbox.ErrNotInTransaction)

	_, err = postbox.Decode(nil, []byte("{}"), nil)
	expectError(err, postbox.ErrBadMessage)

	worker := s.pb.NewWorker("nobody", &postbox.WorkerConfig{DisableListen: true})
	worker.HandleOther(func(context.Context, pgx.Tx, *postbox.Message) error { return nil })
	expectError(worker.Run(ctx), postbox.ErrUnknownConsumer)
}

// webhook verifies and decodes a request with the first event of order 7.
func webhook() *postbox.Message {
	key := []byte("0123456789abcdef0123456789abcdef")
	secret := "whsec_" + base64.StdEncoding.EncodeToString(key)
	body := []byte(`{"id": 7, "total": 10}`)
	timestamp := fmt.Sprint(time.Now().Unix())

	signature := hmac.New(sha256.New, key)
	fmt.Fprintf(signature, "%s.%s.%s", eventID, timestamp, body)
	headers := http.Header{
		"Event-Id":          {eventID},
		"Event-Type":        {"order.placed"},
		"Aggregate-Type":    {"order"},
		"Aggregate-Id":      {"7"},
		"Aggregate-Seq":     {"1"},
		"Webhook-Id":        {eventID},
		"Webhook-Timestamp": {timestamp},
		"Webhook-Signature": {"v1," + base64.StdEncoding.EncodeToString(signature.Sum(nil))},
	}

	check(postbox.Verify(headers, body, secret))
	expectError(postbox.Verify(headers, []byte("{}"), secret), postbox.ErrBadSignature)

	message := must(postbox.Decode(headers, body, nil))
	expect(must(postbox.PayloadOf[OrderPlaced](message)), OrderPlaced{ID: 7, Total: 10})
	return message
}

func (s shop) inbox(ctx context.Context, first *postbox.Message) {
	tx := must(s.pool.Begin(ctx))
	defer tx.Rollback(ctx)

	expect(must(s.pb.Once(ctx, tx, "hooks", first.ID)), true)
	expect(must(s.pb.Once(ctx, tx, "hooks", eventID)), false)
	expect(must(s.pb.Once(ctx, tx, "hooks", "evt_1")), true)

	seq := int64(3)
	third := &postbox.Message{ID: eventID, AggregateType: "order", AggregateID: "7", AggregateSeq: &seq}
	expect(must(s.pb.AcceptInOrder(ctx, tx, "ledger", first)), postbox.Apply)
	expect(must(s.pb.AcceptInOrder(ctx, tx, "ledger", first)), postbox.Duplicate)
	expect(must(s.pb.AcceptInOrder(ctx, tx, "ledger", third)), postbox.Gap)

	expect(must(s.pb.AcceptNewer(ctx, tx, "search", third)), true)
	expect(must(s.pb.AcceptNewer(ctx, tx, "search", first)), false)
}

func (s shop) handlerTestWithDatabaseSQL(ctx context.Context) {
	db := stdlib.OpenDBFromPool(s.pool)
	defer db.Close()

	pb := postbox.New(postboxsql.Postgres(db), nil)
	worker := pb.NewWorker("billing", nil)
	postbox.Handle(worker, func(ctx context.Context, tx *sql.Tx, order OrderPlaced, m *postbox.Message) error {
		paid := postbox.Event{Type: "order.paid", AggregateType: "order", AggregateID: m.AggregateID, JSON: order.Total}
		_, err := pb.Publish(ctx, tx, paid)
		return err
	})

	tx := must(db.BeginTx(ctx, nil))
	defer tx.Rollback()

	check(worker.Deliver(ctx, tx, postbox.EventOf(OrderPlaced{ID: 7, Total: 10})))
	expect(string(must(pb.Published(ctx, tx))[0].Payload), "10")
}

// idempotentRequest places order 1.
func (s shop) idempotentRequest(ctx context.Context) {
	once := s.pb.Idempotent("order.place", &postbox.IdempotentConfig{
		Tenant:   func(*http.Request) string { return "acme" },
		Patience: 5 * time.Second,
	})

	mux := http.NewServeMux()
	mux.Handle("POST /orders/{id}", once(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		tx := must(s.pb.RequestTx(r.Context()))
		order := OrderPlaced{ID: must(strconv.ParseInt(r.PathValue("id"), 10, 64)), Total: 10}
		id := must(s.pb.Publish(r.Context(), tx, postbox.EventOf(order)))

		w.WriteHeader(http.StatusCreated)
		fmt.Fprint(w, id)
	})))

	post := func(path, key string) *httptest.ResponseRecorder {
		request := httptest.NewRequestWithContext(ctx, http.MethodPost, path, nil)
		request.Header.Set("Idempotency-Key", key)

		response := httptest.NewRecorder()
		mux.ServeHTTP(response, request)
		return response
	}

	first := post("/orders/1", "k1")
	retry := post("/orders/1", "k1")
	other := post("/orders/2", "k1")
	keyless := post("/orders/1", "")
	expect([]int{first.Code, retry.Code, other.Code, keyless.Code}, []int{201, 201, 422, 400})
	expect(retry.Header().Get("Idempotency-Replayed"), "true")
	expect(retry.Body.String(), first.Body.String())
}

// workerWithRetries applies the events of order 1. The first fails once, and the second is deferred once.
func (s shop) workerWithRetries(ctx context.Context) {
	tx := must(s.pool.Begin(ctx))
	must(s.pb.PublishAll(postbox.WithCorrelationID(ctx, "req-1"), tx, []postbox.Event{
		{Type: "order.reminded", AggregateType: "order", AggregateID: "1", JSON: map[string]string{"by": "mail"}},
		{Type: "order.archived", AggregateType: "order", AggregateID: "1"},
	}))
	check(tx.Commit(ctx))

	running, stop := context.WithCancel(ctx)
	defer stop()

	config := &postbox.WorkerConfig{Concurrency: 2, Batch: 1, PollInterval: 50 * time.Millisecond}
	worker := s.pb.NewWorker("billing", config)
	var reminders atomic.Int32

	postbox.Handle(worker, func(ctx context.Context, tx pgx.Tx, order OrderPlaced, m *postbox.Message) error {
		record(ctx, tx, fmt.Sprintf("billed %d, attempts %d", order.Total, m.Attempts))
		if m.Attempts == 0 {
			return errors.New("the first attempt fails on purpose")
		}
		return nil
	})
	worker.HandleType("order.reminded", 1, func(ctx context.Context, tx pgx.Tx, m *postbox.Message) error {
		record(ctx, tx, fmt.Sprintf("reminded for %s, attempts %d", postbox.CorrelationID(ctx), m.Attempts))
		if reminders.Add(1) == 1 {
			return postbox.Later(10*time.Millisecond, errors.New("the mail server is down"))
		}
		return nil
	})
	worker.HandleOther(func(ctx context.Context, tx pgx.Tx, m *postbox.Message) error {
		record(ctx, tx, "skipped "+m.Type)
		stop()
		return nil
	})
	check(worker.Run(running))

	notes := texts(s.pool.Query(ctx, "SELECT note FROM effects ORDER BY id"))
	expect(notes, []string{"billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"})
}

func record(ctx context.Context, tx pgx.Tx, note string) {
	must(tx.Exec(ctx, "INSERT INTO effects (note) VALUES ($1)", note))
}

func texts(rows pgx.Rows, err error) []string {
	check(err)
	return must(pgx.CollectRows(rows, pgx.RowTo[string]))
}

func expect[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("expected %#v, but got %#v", expected, actual))
	}
}

func expectError(actual, expected error) {
	if !errors.Is(actual, expected) {
		panic(fmt.Sprintf("expected the error %q, but got %v", expected, actual))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
