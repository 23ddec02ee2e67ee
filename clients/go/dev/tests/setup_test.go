// Package tests covers what the conformance suite cannot: Go's types, net/http, GORM and migration tools.
package tests

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox"
	"postbox/postboxpgx"
)

type orderPlaced struct {
	ID    int64 `json:"id"`
	Total int64 `json:"total"`
}

func (o orderPlaced) EventMeta() postbox.Meta {
	return postbox.Meta{Type: "order.placed", AggregateType: "order", AggregateID: fmt.Sprint(o.ID)}
}

// marked returns an event that the function committed can find.
func marked() postbox.Event {
	return postbox.Event{Type: "order.placed", AggregateType: "order", AggregateID: rand.Text()}
}

func committed(pool *pgxpool.Pool, event postbox.Event) (count int) {
	const query = "SELECT count(*) FROM postbox.outbox WHERE aggregate_id = $1"
	check(pool.QueryRow(context.Background(), query, event.AggregateID).Scan(&count))
	return count
}

func databaseURL(t *testing.T) string {
	url := os.Getenv("DATABASE_URL")
	if url == "" {
		t.Fatal("DATABASE_URL is not set; hint: name a PostgreSQL database with all of postbox's parts")
	}
	return url
}

func connect(t *testing.T, config *postbox.Config) (*pgxpool.Pool, *postbox.Client[pgx.Tx]) {
	pool := must(pgxpool.New(t.Context(), databaseURL(t)))
	t.Cleanup(pool.Close)
	return pool, postbox.New(postboxpgx.Driver(pool), config)
}

// begin returns a transaction that is rolled back at the test's end.
func begin(t *testing.T, pool *pgxpool.Pool) pgx.Tx {
	tx := must(pool.Begin(t.Context()))
	t.Cleanup(func() { tx.Rollback(context.Background()) })
	return tx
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

func errorOf[T any](_ T, err error) error { return err }

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got the error %v, want %v", err, want)
	}
}

func contains(t *testing.T, text, part string) {
	t.Helper()
	if !strings.Contains(text, part) {
		t.Errorf("got %q, want a text with %q", text, part)
	}
}
