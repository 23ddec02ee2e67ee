package tests

// These tests misuse a handler's transaction in ways that only Go's drivers have.

import (
	"context"
	"crypto/rand"
	"database/sql"
	"net"
	"net/http"
	"runtime"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	"postbox"
	"postbox/postboxpgx"
	"postbox/postboxsql"
)

// apply runs a worker on one event with one attempt. It returns the event's error, or "" if it is applied.
func apply[Tx any](t *testing.T, driver postbox.Driver[Tx], handler func(context.Context, Tx) error) (reason string) {
	pool, _ := connect(t, nil)
	defer pool.Close()
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()

	worker := postbox.New(driver, quiet).NewWorker(enqueue(t, pool, "a"), &postbox.WorkerConfig{DisableListen: true})
	worker.HandleOther(func(ctx context.Context, tx Tx, _ *postbox.Message) error { return handler(ctx, tx) })
	check(worker.RunUntilEmpty(ctx))

	check(pool.QueryRow(ctx, `
		SELECT coalesce(max(concat(state, ': ', error)), '')
		FROM postbox.queue_event
		WHERE consumer = $1 AND state <> 'applied'`, worker.Consumer()).Scan(&reason))
	return reason
}

func TestEveryWayIntoAHandleDiesWithItsHandler(t *testing.T) {
	pool, pb := connect(t, nil)
	ctx := t.Context()
	var handles []pgx.Tx
	var objects pgx.LargeObjects

	equal(t, apply(t, postboxpgx.Driver(pool), func(ctx context.Context, tx pgx.Tx) error {
		handles = []pgx.Tx{tx, must(tx.Begin(ctx))}
		objects = tx.LargeObjects()
		must(pgx.CollectRows(must(tx.Query(ctx, "SELECT 1")), pgx.RowTo[int]))
		check(tx.QueryRow(ctx, "SELECT 1").Scan(new(int)))
		check(tx.SendBatch(ctx, &pgx.Batch{}).Close())
		return objects.Unlink(ctx, must(objects.Create(ctx, 0)))
	}), "")

	for _, tx := range handles {
		is(t, errorOf(objects.Create(ctx, 0)), pgx.ErrTxClosed)
		objects = tx.LargeObjects()

		rows, _ := tx.Query(ctx, "SELECT 1")
		is(t, errorOf(pgx.CollectRows(rows, pgx.RowTo[int])), pgx.ErrTxClosed)
		is(t, tx.QueryRow(ctx, "SELECT 1").Scan(new(int)), pgx.ErrTxClosed)
		is(t, tx.SendBatch(ctx, &pgx.Batch{}).Close(), pgx.ErrTxClosed)
		is(t, errorOf(tx.Begin(ctx)), pgx.ErrTxClosed)
		is(t, tx.Rollback(ctx), pgx.ErrTxClosed)
		is(t, errorOf(pb.Publish(ctx, tx, marked())), postbox.ErrNotInTransaction)
	}
}

func TestAConnectionThatAFailedHandlerHasSeenIsClosed(t *testing.T) {
	pool, _ := connect(t, nil)
	var conn *pgx.Conn
	contains(t, apply(t, postboxpgx.Driver(pool), func(_ context.Context, tx pgx.Tx) error {
		conn = tx.Conn()
		runtime.Goexit()
		return nil
	}), "Goexit")

	equal(t, conn.Ping(t.Context()) != nil, true)
}

func TestDeliverRefusesWhatAWorkerRefuses(t *testing.T) {
	misuses := map[string]func(context.Context, pgx.Tx) error{
		"commit":       func(ctx context.Context, tx pgx.Tx) error { return tx.Commit(ctx) },
		"rollback":     func(ctx context.Context, tx pgx.Tx) error { return tx.Rollback(ctx) },
		"sql commit":   func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Exec(ctx, "COMMIT AND CHAIN")) },
		"sql rollback": func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Exec(ctx, "ROLLBACK")) },
		"swallow":      func(ctx context.Context, tx pgx.Tx) error { tx.Exec(ctx, "SELECT 1 / 0"); return nil },
		"open rows":    func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Query(ctx, "SELECT 1")) },
	}

	for name, misuse := range misuses {
		t.Run(name, func(t *testing.T) {
			pool, pb := connect(t, nil)
			contains(t, apply(t, postboxpgx.Driver(pool), misuse), "dead")

			worker := pb.NewWorker("billing", nil)
			worker.HandleOther(func(ctx context.Context, tx pgx.Tx, _ *postbox.Message) error {
				return misuse(ctx, tx)
			})
			equal(t, worker.Deliver(t.Context(), begin(t, pool), marked()) != nil, true)
		})
	}
}

// openAll opens the database in each of the ways that database/sql has.
func openAll(t *testing.T) map[string]*sql.DB {
	t.Setenv("PGSSLMODE", "disable") // lib/pq's default needs TLS
	pool, _ := connect(t, nil)
	all := map[string]*sql.DB{
		"stdlib":  must(sql.Open("pgx", databaseURL(t))),
		"lib/pq":  must(sql.Open("postgres", databaseURL(t))),
		"pgxpool": stdlib.OpenDBFromPool(pool),
	}

	for _, db := range all {
		t.Cleanup(func() { db.Close() })
	}
	return all
}

func TestOpenRowsGiveOneEffectOrADeadEvent(t *testing.T) {
	pool, _ := connect(t, nil)
	for _, db := range openAll(t) {
		event := marked()
		driver := postboxsql.Postgres(db)
		reason := apply(t, driver, func(ctx context.Context, tx *sql.Tx) error {
			must(postbox.New(driver, nil).Publish(ctx, tx, event))
			return errorOf(tx.QueryContext(ctx, "SELECT true FROM generate_series(1, 3)"))
		})

		equal(t, committed(pool, event), map[bool]int{true: 1, false: 0}[reason == ""])
	}
}

func TestRequestsLeaveAReadOnlyConnection(t *testing.T) {
	all := openAll(t)
	delete(all, "lib/pq") // it overrides the session's default
	for _, db := range all {
		must(db.Exec("SET default_transaction_read_only = on"))
		once := postbox.New(postboxsql.Postgres(db), quiet).Idempotent("order.place", nil)
		s := shop{Handler: once(http.RedirectHandler("/", http.StatusSeeOther)), key: rand.Text()}

		equal(t, s.post(t.Context(), "/", "").Code, http.StatusServiceUnavailable)
		equal(t, s.post(t.Context(), "/", "").Code, http.StatusSeeOther)
	}
}

func TestAHandlerMayChangeItsRoleInEveryModeOfPgx(t *testing.T) {
	for mode := pgx.QueryExecModeCacheStatement; mode <= pgx.QueryExecModeSimpleProtocol; mode++ {
		config := must(pgxpool.ParseConfig(databaseURL(t)))
		config.MaxConns = 1
		config.ConnConfig.DefaultQueryExecMode = mode
		pool := must(pgxpool.NewWithConfig(t.Context(), config))
		defer pool.Close()

		for range 2 {
			equal(t, apply(t, postboxpgx.Driver(pool), func(ctx context.Context, tx pgx.Tx) error {
				return errorOf(tx.Exec(ctx, "SET LOCAL ROLE pg_monitor"))
			}), "")
		}
	}
}

// countingConn counts the writes to a connection, of which pgx makes one per round trip.
type countingConn struct {
	net.Conn
	writes int
}

func (c *countingConn) Write(data []byte) (int, error) {
	c.writes++
	return c.Conn.Write(data)
}

func TestPgxBeginsAndFinishesInOneRoundTripEach(t *testing.T) {
	var socket *countingConn
	config := must(pgxpool.ParseConfig(databaseURL(t)))
	config.MaxConns = 1
	config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		socket = &countingConn{Conn: must(new(net.Dialer).DialContext(ctx, network, address))}
		return socket, nil
	}
	config.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) {
		socket.writes = 0
		return true, nil
	}

	var counts []int
	config.AfterRelease = func(*pgx.Conn) bool {
		if len(counts)%2 == 1 {
			counts = append(counts, socket.writes)
		}
		return true
	}
	pool := must(pgxpool.NewWithConfig(t.Context(), config))
	defer pool.Close()

	for range 3 { // the first two events also prepare the statements
		apply(t, postboxpgx.Driver(pool), func(context.Context, pgx.Tx) error {
			counts = append(counts, socket.writes)
			return nil
		})
	}
	equal(t, [2]int(counts[4:]), [2]int{1, 2})
}
