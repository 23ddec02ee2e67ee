package tests

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"postbox"
	"postbox/postboxsql"
)

func TestMisuseDoesNotCompile(t *testing.T) {
	const path = "testdata/misuse/misuse.go"
	output, _ := exec.Command("go", "build", "-gcflags=-e", "./"+path).CombinedOutput()
	for i, line := range strings.Split(string(must(os.ReadFile(path))), "\n") {
		isRefused := strings.Contains(string(output), fmt.Sprintf("misuse.go:%d:", i+1))
		if isRefused != strings.HasSuffix(line, "// refused") {
			t.Errorf("refused is %v for %q:\n%s", isRefused, line, output)
		}
	}
}

func TestAnEndedTransactionIsRefused(t *testing.T) {
	pool, pb := connect(t, nil)
	ctx, event := t.Context(), marked()
	ended, raw := begin(t, pool), begin(t, pool)
	check(ended.Commit(ctx))
	must(raw.Exec(ctx, "COMMIT"))
	savepoint := must(begin(t, pool).Begin(ctx))
	check(savepoint.Rollback(ctx))
	for _, tx := range []pgx.Tx{nil, ended, raw, savepoint} {
		is(t, errorOf(pb.Publish(ctx, tx, event)), postbox.ErrNotInTransaction)
		is(t, errorOf(pb.Once(ctx, tx, "billing", "1")), postbox.ErrNotInTransaction)
	}
	db := openSQLite(t)
	tx := must(db.Begin())
	check(tx.Commit())
	is(t, errorOf(postbox.New(postboxsql.SQLite(db), nil).Publish(ctx, tx, event)), postbox.ErrNotInTransaction)
	equal(t, committed(pool, event), 0)
}

func TestValuesThatWouldChangeAreRefused(t *testing.T) {
	pool, pb := connect(t, nil)
	tx := begin(t, pool)
	for _, change := range []func(*postbox.Event){
		func(e *postbox.Event) { e.JSON = math.NaN() },
		func(e *postbox.Event) { e.JSON = map[string]float64{"total": math.Inf(1)} },
		func(e *postbox.Event) { e.JSON = []byte("{}") },
		func(e *postbox.Event) { e.JSON = json.RawMessage(nil) },
		func(e *postbox.Event) { e.JSON = json.RawMessage("\"\xff\"") },
		func(e *postbox.Event) { e.AggregateID = "\xff" },
		func(e *postbox.Event) { e.Headers = map[string]string{"a": "\xff"} },
		func(e *postbox.Event) { e.ID = "evt_1" },
		func(e *postbox.Event) { e.Delay, e.AvailableAt = time.Hour, time.Now() },
		func(e *postbox.Event) { e.AvailableAt = time.Unix(time.Now().UnixMilli(), 0) },
	} {
		event := marked()
		change(&event)
		is(t, errorOf(pb.PublishAll(t.Context(), tx, []postbox.Event{marked(), event})), postbox.ErrInvalidEvent)
	}
	equal(t, len(must(pb.Published(t.Context(), tx))), 0)
}

func TestAvailableAtIsStored(t *testing.T) {
	pool, pb := connect(t, nil)
	tx, event := begin(t, pool), marked()
	event.AvailableAt = time.Date(2100, 1, 2, 3, 4, 5, 6000, time.FixedZone("", 3600))
	must(pb.Publish(t.Context(), tx, event))
	must(pb.PublishAll(t.Context(), tx, []postbox.Event{event, event}))
	var count int
	const query = "SELECT count(*) FROM postbox.outbox WHERE aggregate_id = $1 AND available_at = $2"
	check(tx.QueryRow(t.Context(), query, event.AggregateID, event.AvailableAt).Scan(&count))
	equal(t, count, 3)
}

func TestAnErrorKeepsItsCodeAndCause(t *testing.T) {
	pool, pb := connect(t, nil)
	tx, event := begin(t, pool), marked()
	event.Binary = make([]byte, 1_000_000)
	_, err := pb.Publish(t.Context(), tx, event)
	is(t, err, postbox.ErrPayloadTooLarge)
	var own *postbox.Error
	var cause *pgconn.PgError
	equal(t, errors.As(err, &own) && own.SQLState == "PB001" && errors.As(err, &cause), true)

	_, err = pb.Publish(t.Context(), tx, marked()) // the transaction is now aborted
	_, isUnchanged := err.(*pgconn.PgError)
	equal(t, isUnchanged, true)
}

type refunded struct {
	orderPlaced
	Reason *string `json:"reason"`
	Note   string  `json:"note,omitempty"`
	Extra  any     `json:"extra"`
}

func (*refunded) EventMeta() postbox.Meta { return postbox.Meta{Type: "refunded", SchemaVersion: 2} }

func TestAPayloadMustFitItsType(t *testing.T) {
	decode := func(version int32, payload string) (*refunded, error) {
		message := postbox.Message{Type: "refunded", SchemaVersion: version, Payload: []byte(payload)}
		return postbox.PayloadOf[*refunded](&message)
	}
	event := must(decode(2, `{"ID": 1, "total": 0, "extra": 9223372036854775807, "unknown": true}`))
	equal(t, fmt.Sprint(event.ID, " ", event.Extra), "1 9223372036854775807")
	is(t, errorOf(decode(1, `{"id": 1, "total": 2}`)), postbox.ErrBadMessage)
	for _, payload := range []string{
		"", "null", "[]", `{"id": 1}`, `{"id": 1, "total": null}`, `{"id": 1, "total": 1.5}`, `{"id": 1, "total": 2} 3`,
	} {
		is(t, errorOf(decode(2, payload)), postbox.ErrBadMessage)
	}
}

func TestATraceContinuesWithAndWithoutOpenTelemetry(t *testing.T) {
	const traceID = "4bf92f3577b34da6a3ce929d0e0e4736"
	headers := map[string]string{"traceparent": "00-" + traceID + "-00f067aa0ba902b7-01", "tracestate": "a=1"}
	for _, propagator := range []postbox.Propagator{nil, postbox.OpenTelemetry(propagation.TraceContext{})} {
		pool, pb := connect(t, &postbox.Config{Propagator: propagator})
		tx, event, own := begin(t, pool), marked(), marked()
		event.Headers, own.Headers = headers, map[string]string{"Traceparent": "other"}
		worker := pb.NewWorker("billing", nil)
		worker.HandleOther(func(ctx context.Context, tx pgx.Tx, _ *postbox.Message) error {
			equal(t, trace.SpanContextFromContext(ctx).TraceID().String() == traceID, propagator != nil)
			return errorOf(pb.PublishAll(ctx, tx, []postbox.Event{marked(), own}))
		})
		check(worker.Deliver(t.Context(), tx, event))
		published := must(pb.Published(t.Context(), tx))
		equal(t, fmt.Sprint(published[0].Headers), fmt.Sprint(headers))
		equal(t, fmt.Sprint(published[1].Headers), "map[Traceparent:other]")
	}
}

func TestAnUnknownVersionDoesNotReachTheHandlerForOtherTypes(t *testing.T) {
	pool, pb := connect(t, nil)
	tx, worker, event := begin(t, pool), pb.NewWorker("billing", nil), marked()
	ignore := func(context.Context, pgx.Tx, *postbox.Message) error { return nil }
	worker.HandleType(event.Type, 2, ignore)
	worker.HandleOther(ignore)
	equal(t, strings.Contains(fmt.Sprint(worker.Deliver(t.Context(), tx, event)), "no handler"), true)
	event.Type = "other"
	check(worker.Deliver(t.Context(), tx, event))
}

func TestThePageShowsTheQuickStart(t *testing.T) {
	page := string(must(os.ReadFile("../../../../docs/libraries/go.md")))
	equal(t, strings.Contains(page, "```go\n"+string(must(os.ReadFile("../../quickstart/main.go")))+"```"), true)
}
