package integration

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

	"postbox"
	. "postbox/internal/testkit"
	. "postbox/internal/testkit/expect"
)

func TestMisuseDoesNotCompile(t *testing.T) {
	const path = "testdata/misuse/misuse.go"
	output, _ := exec.Command("go", "build", "-gcflags=-e", "./"+path).CombinedOutput()
	for i, line := range strings.Split(string(Must(os.ReadFile(path))), "\n") {
		isRefused := strings.Contains(string(output), fmt.Sprintf("misuse.go:%d:", i+1))
		if isRefused != strings.HasSuffix(line, "// refused") {
			t.Errorf("refused is %v for %q:\n%s", isRefused, line, output)
		}
	}
}

func TestAnEndedTransactionIsRefused(t *testing.T) {
	pool, pb := Connect(t, nil)
	ctx, event := t.Context(), Marked()
	ended, raw := Begin(t, pool), Begin(t, pool)
	Check(ended.Commit(ctx))
	Must(raw.Exec(ctx, "COMMIT"))
	savepoint := Must(Begin(t, pool).Begin(ctx))
	Check(savepoint.Rollback(ctx))
	for _, tx := range []pgx.Tx{nil, ended, raw, savepoint} {
		Is(t, ErrorOf(pb.Publish(ctx, tx, event)), postbox.ErrNotInTransaction)
		Is(t, ErrorOf(pb.Once(ctx, tx, "billing", "1")), postbox.ErrNotInTransaction)
	}
	Equal(t, Committed(pool, event), 0)
}

func TestValuesThatWouldChangeAreRefused(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx := Begin(t, pool)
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
		event := Marked()
		change(&event)
		Is(t, ErrorOf(pb.PublishAll(t.Context(), tx, []postbox.Event{Marked(), event})), postbox.ErrInvalidEvent)
	}
	Equal(t, len(Must(pb.Published(t.Context(), tx))), 0)
}

func TestAvailableAtIsStored(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx, event := Begin(t, pool), Marked()
	event.AvailableAt = time.Date(2100, 1, 2, 3, 4, 5, 6000, time.FixedZone("", 3600))
	Must(pb.Publish(t.Context(), tx, event))
	Must(pb.PublishAll(t.Context(), tx, []postbox.Event{event, event}))
	var count int
	const query = "SELECT count(*) FROM postbox.outbox WHERE aggregate_id = $1 AND available_at = $2"
	Check(tx.QueryRow(t.Context(), query, event.AggregateID, event.AvailableAt).Scan(&count))
	Equal(t, count, 3)
}

func TestEachEventOfABatchKeepsItsOwnPayload(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx := Begin(t, pool)

	text := `{ "a" : "é📦\u0000\\" }`
	events := []postbox.Event{Marked(), Marked(), Marked(), Marked(), Marked()}
	events[0].JSON = json.RawMessage(text)
	events[1].Binary = []byte{}
	events[3].Binary = []byte{0, 0xff, '\\'}
	events[4].JSON = 7

	Must(pb.PublishAll(t.Context(), tx, events))
	Must(pb.PublishAll(t.Context(), tx, events[1:3])) // these have no bytes at all

	var payloads [][]byte
	for _, message := range Must(pb.Published(t.Context(), tx)) {
		payloads = append(payloads, message.Payload)
	}
	expected := [][]byte{[]byte(text), {}, nil, {0, 0xff, '\\'}, []byte("7"), {}, nil}
	Equal(t, fmt.Sprintf("%#v", payloads), fmt.Sprintf("%#v", expected))
}

func TestAnErrorKeepsItsCodeAndCause(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx, event := Begin(t, pool), Marked()
	event.Binary = make([]byte, 1_000_000)
	_, err := pb.Publish(t.Context(), tx, event)
	Is(t, err, postbox.ErrPayloadTooLarge)
	var own *postbox.Error
	var cause *pgconn.PgError
	Equal(t, errors.As(err, &own) && own.SQLState == "PB001" && errors.As(err, &cause), true)

	_, err = pb.Publish(t.Context(), tx, Marked()) // the transaction is now aborted
	_, isUnchanged := err.(*pgconn.PgError)
	Equal(t, isUnchanged, true)
}

func TestAnUnknownVersionDoesNotReachTheHandlerForOtherTypes(t *testing.T) {
	pool, pb := Connect(t, nil)
	tx, consumer, event := Begin(t, pool), pb.NewConsumer("billing", nil), Marked()
	ignore := func(context.Context, pgx.Tx, *postbox.Message) error { return nil }
	consumer.HandleType(event.Type, 2, ignore)
	consumer.HandleOther(ignore)
	Equal(t, strings.Contains(fmt.Sprint(consumer.Deliver(t.Context(), tx, event)), "no handler"), true)
	event.Type = "other"
	Check(consumer.Deliver(t.Context(), tx, event))
}

func TestThePageShowsTheQuickStart(t *testing.T) {
	page := string(Must(os.ReadFile("../../../../docs/libraries/go.md")))
	Equal(t, strings.Contains(page, "```go\n"+string(Must(os.ReadFile("../../quickstart/main.go")))+"```"), true)
}
