package postbox

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strings"
	"time"

	"postbox/internal/adapter"
)

const (
	// keyBytesMax is the limit of the SQL function begin_request.
	keyBytesMax = 1000
	// bodyBytesMax limits the request, which is read to hash it, and the response, which is stored.
	bodyBytesMax = 2 << 20
	// conflictRetriesMax bounds the retries after conflicts with concurrent requests for the same key.
	conflictRetriesMax = 10
	patienceDefault    = 5 * time.Second
)

// IdempotentConfig holds the settings of [Client.Idempotent]. The zero value of each field selects its default.
type IdempotentConfig struct {
	// Tenant returns the scope of a request's key, such as the authenticated user, so that no client gets another
	// client's response. By default, all clients share one scope.
	Tenant func(*http.Request) string
	// Patience is how long a retry waits for the original request before it gets a 409. A waiting request occupies a
	// connection. The default is 5 seconds.
	Patience time.Duration
}

// Idempotent returns middleware that runs a request once per Idempotency-Key header, and answers its retries with the
// stored response. operation is the scope of the keys, such as "order.place". config may be nil.
//
// The handler gets its transaction from [Client.RequestTx]. After a 2xx or 3xx response, the middleware stores the
// response, commits, and only then sends it. After any other response, a panic or the end of the request's context, it
// rolls back, which frees the key. A replay has the header Idempotency-Replayed and no Set-Cookie. The middleware's own
// responses are:
//
//   - 400: the key is missing, not ASCII, or longer than 1,000 bytes.
//   - 409: the original request is still running.
//   - 413: the request body exceeds 2 MiB.
//   - 422: the key was used with another method, path, query or body.
//   - 500: the response body exceeds 2 MiB.
//   - 503: the database failed, or the outcome of the commit is unknown. The client should retry with the same key.
//
// It needs `postbox migrate requests`. It panics unless the client's driver has a PostgreSQL pool.
func (c *Client[Tx]) Idempotent(operation string, config *IdempotentConfig) func(http.Handler) http.Handler {
	pg, err := c.onPostgres("Idempotent")
	if err != nil {
		panic(err)
	}
	if c.driver.Pool() == nil {
		panic("postbox: Idempotent needs a pool; hint: pass one to the driver")
	}
	settings := *cmp.Or(config, &IdempotentConfig{})
	return func(next http.Handler) http.Handler {
		return &idempotent[Tx]{client: c, pg: pg, operation: operation, config: settings, next: next}
	}
}

// requestTxKey keeps the transactions of different clients apart.
type requestTxKey[Tx any] struct{ client *Client[Tx] }

// RequestTx returns the transaction that this client's [Client.Idempotent] has begun for a request. Do not commit it,
// roll it back, or use it after the handler has returned. Outside the middleware, the error is [ErrNotInTransaction].
func (c *Client[Tx]) RequestTx(ctx context.Context) (Tx, error) {
	tx, ok := ctx.Value(requestTxKey[Tx]{c}).(Tx)
	if !ok {
		return tx, &Error{Kind: ErrNotInTransaction, Hint: "wrap the handler in this client's Idempotent"}
	}
	return tx, nil
}

type idempotent[Tx any] struct {
	client    *Client[Tx]
	pg        *postgres
	operation string
	config    IdempotentConfig
	next      http.Handler
}

// receipt identifies a request in the database.
type receipt struct{ key, hash, tenant string }

// ServeHTTP sends nothing until the transaction has ended.
func (m *idempotent[Tx]) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.respond(r).send(w)
}

func (m *idempotent[Tx]) respond(r *http.Request) *response {
	key := r.Header.Get("Idempotency-Key")
	if key == "" || len(key) > keyBytesMax || strings.ContainsFunc(key, func(c rune) bool { return c > '~' }) {
		return problem(http.StatusBadRequest, "This request needs an Idempotency-Key header of 1 to 1,000 bytes. "+
			"Use a new key for each request and the same key for its retries.")
	}
	body, err := io.ReadAll(io.LimitReader(cmp.Or(r.Body, io.ReadCloser(http.NoBody)), bodyBytesMax+1))
	if len(body) > bodyBytesMax || errors.As(err, new(*http.MaxBytesError)) {
		return problem(http.StatusRequestEntityTooLarge, "The request body is too large.")
	} else if err != nil {
		return problem(http.StatusBadRequest, "The request body could not be read.")
	}
	r = r.WithContext(r.Context()) // a copy, because a handler must not change its caller's request
	r.Body = io.NopCloser(bytes.NewReader(body))
	claim := receipt{key: key, hash: requestHash(r, body)}
	if m.config.Tenant != nil {
		claim.tenant = m.config.Tenant(r)
	}
	for retries := 0; ; retries++ {
		answer, err := m.attempt(r, claim)
		switch state, _ := serverCode(err); {
		case err == nil:
			return answer
		case isConflict(err) && retries < conflictRetriesMax:
			// Requests with one key conflict above READ COMMITTED. The next attempt sees the stored response.
		case state == "55P03":
			return problem(http.StatusConflict, "A request with this Idempotency-Key is in progress. Retry later.")
		case state == "PB006":
			return problem(http.StatusUnprocessableEntity, "This Idempotency-Key was used for another request.")
		default:
			return m.failure(r, http.StatusServiceUnavailable, err)
		}
	}
}

// attempt returns an error only if the handler has not run.
func (m *idempotent[Tx]) attempt(r *http.Request, claim receipt) (*response, error) {
	ctx := r.Context()
	conn, err := m.client.driver.Pool().Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Release()
	tx, err := conn.Begin(ctx)
	if err != nil {
		return nil, err
	}
	defer tx.Rollback()
	// A lock_timeout of zero would wait for ever.
	patience := min(max(cmp.Or(m.config.Patience, patienceDefault).Milliseconds(), 1), math.MaxInt32)
	stored, err := queryValue[*string](ctx, tx, statement(`
		SELECT CASE WHEN replayed THEN coalesce(response::text, 'null') END
		FROM `+m.pg.schema+`.begin_request($1::text, $2::text, $3::text, $4::text, $5::bigint * interval '1 ms')`,
		m.operation, claim.key, claim.hash, claim.tenant, patience))
	if err != nil {
		return nil, err
	}
	if stored == nil {
		return m.run(r, tx, claim), nil
	}
	answer, err := decodeResponse(*stored)
	if err != nil {
		err = fmt.Errorf("cannot decode the stored response: %w", err)
		return m.failure(r, http.StatusInternalServerError, err), nil
	}
	return answer, nil
}

// run calls the handler, and commits if it has succeeded.
func (m *idempotent[Tx]) run(r *http.Request, tx adapter.Transaction[Tx], claim receipt) *response {
	ctx := r.Context()
	answer := capture(m.next, r.WithContext(context.WithValue(ctx, requestTxKey[Tx]{m.client}, tx.Tx)))
	switch {
	case !answer.isSuccess():
		return answer
	case ctx.Err() != nil: // a handler that gives up often writes nothing, which looks like a 200
		return m.failure(r, http.StatusServiceUnavailable, ctx.Err())
	case len(answer.body) > bodyBytesMax:
		return m.failure(r, http.StatusInternalServerError, errResponseTooLarge)
	}
	const function = "finish_request($1::text, $2::text, $3::text::json, $4::text)"
	_, err := tx.Exec(ctx, m.pg.call(function, m.operation, claim.key, answer.encode(), claim.tenant))
	if err == nil {
		err = tx.Commit()
	}
	if err != nil {
		return m.failure(r, http.StatusServiceUnavailable, err)
	}
	return answer
}

// failure logs the cause, and keeps it from the client.
func (m *idempotent[Tx]) failure(r *http.Request, status int, cause error) *response {
	m.client.logger().ErrorContext(r.Context(), "postbox: an idempotent request failed",
		"operation", m.operation, "status", status, "error", m.client.explain(cause, "requests"))
	if status == http.StatusServiceUnavailable {
		return problem(status, "Try again with the same Idempotency-Key.")
	}
	return problem(status, "Internal error. See the service log for details.")
}

// requestHash is the same in all of postbox's libraries. It reads the target as the client sent it, because
// http.StripPrefix removes what may be the only difference between two requests.
func requestHash(r *http.Request, body []byte) string {
	target := r.RequestURI
	if !strings.HasPrefix(target, "/") {
		whole, _ := url.ParseRequestURI(target) // nil for a request that no server has read
		target = cmp.Or(whole, r.URL).RequestURI()
	}
	hash := sha256.New()
	hash.Write([]byte(r.Method + " " + target + "\n"))
	hash.Write(body)
	return base64.StdEncoding.EncodeToString(hash.Sum(nil))
}
