// Package postbox publishes events in the caller's database transaction, and applies received events exactly once.
//
// Create one [Client] with a driver from the package postboxpgx or postboxsql, and share it:
//
//	pb := postbox.New(postboxpgx.Driver(pool), nil)
//	id, err := pb.Publish(ctx, tx, postbox.EventOf(OrderPlaced{ID: 42, Total: 10}))
//
// [Client.NewConsumer] makes a consumer, which applies events with your handlers. For a consumer loop of your own or a
// webhook, use [Decode], [Verify] and [Client.Once]. [Client.Idempotent] is middleware for the Idempotency-Key header.
//
// Roll the transaction back after any error. MySQL and SQLite would let you commit your data without the event.
package postbox

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"postbox/internal/adapter"
)

// Driver connects a [Client] to a database driver whose transactions have the type Tx. Get one from the package
// postboxpgx or postboxsql. Its methods are internal, and can change in any release.
type Driver[Tx any] = adapter.Driver[Tx]

// Config holds a client's settings. The zero value of each field selects its default.
type Config struct {
	// Schema is postbox's schema on PostgreSQL, its database on MySQL, or its table prefix on SQLite. Pass the name
	// unquoted. The default is "postbox". On MySQL, a client without this field refuses an outbox that belongs to another
	// database than its connection's, and needs the privilege EXECUTE on the procedure check_owner.
	Schema string
	// PayloadBytesMax is the largest payload. On MySQL and SQLite, the default is 983,616. On PostgreSQL, the SQL
	// function payload_max sets the limit, and this field can only lower it.
	PayloadBytesMax int
	// Propagator carries the active trace into events and handlers. See [OpenTelemetry].
	Propagator Propagator
	// Logger gets the failures of workers and of the request middleware. The default is [slog.Default]. A handler's
	// failure has the level Error, and the handler's error in the attribute "error".
	Logger *slog.Logger
}

// Client runs postbox's statements in transactions of the type Tx. It is safe for concurrent use.
type Client[Tx any] struct {
	driver  Driver[Tx]
	dialect dialect
	config  Config

	// warnings has the texts that warnOnce has logged.
	warnings *sync.Map
}

// payloadBytesDefault leaves 16 KiB of a broker's usual 1 MB for the envelope and the headers.
const payloadBytesDefault = 1_000_000 - 16*1024

// New returns a client. It does not connect. config may be nil.
func New[Tx any](driver Driver[Tx], config *Config) *Client[Tx] {
	c := &Client[Tx]{driver: driver, config: *cmp.Or(config, &Config{}), warnings: &sync.Map{}}
	schema := cmp.Or(c.config.Schema, "postbox")
	switch driver.Database() {
	case adapter.Postgres:
		c.dialect = newPostgres(schema)
		return c
	case adapter.MySQL:
		c.dialect = newMySQL(schema, c.config.Schema != "")
	case adapter.SQLite:
		c.dialect = sqlite{prefix: schema}
	}
	c.config.PayloadBytesMax = cmp.Or(c.config.PayloadBytesMax, payloadBytesDefault)
	return c
}

func (c *Client[Tx]) logger() *slog.Logger {
	return cmp.Or(c.config.Logger, slog.Default())
}

// use is the only way from a caller's transaction to the database.
func (c *Client[Tx]) use(tx Tx) (adapter.Querier, error) {
	q, ok := c.driver.Use(tx)
	if !ok {
		return nil, &Error{Kind: ErrNotInTransaction, Hint: "begin a transaction, write your data in it, and pass it"}
	}
	return q, nil
}

// onPostgres returns the dialect for a feature that no other database has.
func (c *Client[Tx]) onPostgres(feature string) (*postgres, error) {
	pg, ok := c.dialect.(*postgres)
	if !ok {
		return nil, fmt.Errorf("postbox: %s needs PostgreSQL: %w", feature, errors.ErrUnsupported)
	}
	return pg, nil
}

// outboxWriter holds the statements that publish.
type outboxWriter interface {
	publish(ctx context.Context, q adapter.Querier, rows []outboxRow) error
	nextSeq(ctx context.Context, q adapter.Querier, of aggregate) (int64, error)
}

// dialect holds the statements that every database has. Its methods return the driver's errors.
type dialect interface {
	outboxDialect
	outboxWriter
	accept(ctx context.Context, q adapter.Querier, consumer, eventID string) (bool, error)
	acceptInOrder(ctx context.Context, q adapter.Querier, at position, eventID string) (string, error)
	acceptNewer(ctx context.Context, q adapter.Querier, at position) (bool, error)
	// explain turns one of postbox's errors into an *Error, and returns any other unchanged. part names the schema's
	// part that the statement needs.
	explain(err error, part string) error
}

type aggregate struct{ typ, id string }

// position is a sequence number of an aggregate, as one consumer sees it.
type position struct {
	consumer string
	aggregate
	seq int64
}

func statement(text string, args ...any) adapter.Statement {
	return adapter.Statement{SQL: text, Args: args}
}

// queryValue runs a statement that selects one value.
func queryValue[T any](ctx context.Context, q adapter.Querier, s adapter.Statement) (T, error) {
	var value T
	missing := sql.ErrNoRows
	err := q.Query(ctx, s, func(row adapter.Row) error {
		missing = nil
		return row.Scan(&value)
	})
	return value, cmp.Or(err, missing)
}

// quote makes name an identifier between two marks.
func quote(mark, name string) string {
	return mark + strings.ReplaceAll(name, mark, mark+mark) + mark
}
