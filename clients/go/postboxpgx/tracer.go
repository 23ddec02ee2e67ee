package postboxpgx

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgxpool"

	"postbox/internal/adapter"
)

// poolKey names a connection's pool in its custom data.
const poolKey = "postbox.pool"

var errNoTracer = errors.New("postbox: the pgx pool lacks postbox's tracer, so the consumer cannot notice a " +
	"handler's write beside its transaction; hint: create the pool with postboxpgx.NewPool or NewPoolWithConfig, or " +
	"add postboxpgx.Tracer() to config.ConnConfig.Tracer")

// Tracer notices a handler that writes through the consumer's pool, if the statement has the handler's context. The
// consumer refuses that write. A consumer that has a handler with a transaction does not start without the tracer.
//
// [NewPool] and [NewPoolWithConfig] add the tracer. For a pool that other code creates, set the tracer in the
// configuration, and combine tracers with pgx's multitracer.New:
//
//	config.ConnConfig.Tracer = postboxpgx.Tracer()
//	pool, err := pgxpool.NewWithConfig(ctx, config)
func Tracer() pgx.QueryTracer { return tracer{} }

type tracer struct{}

var _ interface {
	pgx.BatchTracer
	pgx.CopyFromTracer
	pgxpool.AcquireTracer
} = tracer{}

// CheckGuard does not connect.
func (d driver) CheckGuard() error {
	if containsTracer(d.pool.Config().ConnConfig.Tracer) || reachesTracer(d.pool) {
		return nil
	}
	return errNoTracer
}

func containsTracer(outer pgx.QueryTracer) bool {
	if multi, ok := outer.(*multitracer.Tracer); ok {
		isTracer := func(inner pgxpool.AcquireTracer) bool { return inner == tracer{} }
		return slices.ContainsFunc(multi.PoolAcquireTracers, isTracer) &&
			slices.ContainsFunc(multi.QueryTracers, containsTracer)
	}
	return outer == tracer{}
}

// probeKey names the function with which the tracer answers reachesTracer.
type probeKey struct{}

// reachesTracer finds the tracer behind any other wrapper, by asking for a connection with a cancelled context. It is
// the second choice, because the application's own tracer may log that request as a failure.
func reachesTracer(pool *pgxpool.Pool) (isReached bool) {
	ctx, cancel := context.WithCancel(context.WithValue(context.Background(), probeKey{}, func() { isReached = true }))
	cancel()

	if conn, err := pool.Acquire(ctx); err == nil { // a wrapper can replace the context
		conn.Release()
	}
	return isReached
}

// check refuses a statement in the only way that a tracer has: pgx sends nothing with a cancelled context.
func check(ctx context.Context, conn *pgx.Conn, isWrite func() bool) context.Context {
	scope, _ := adapter.ScopeOf(ctx)
	if scope == nil || !scope.IsBeside(conn.PgConn().CustomData()[poolKey], conn) || !isWrite() {
		return ctx
	}

	ctx, cancel := context.WithCancelCause(ctx)
	cancel(scope.NoticeWrite())
	return ctx
}

func (tracer) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	return check(ctx, conn, func() bool { return adapter.IsWrite(data.SQL) })
}

func (tracer) TraceBatchStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	isWrite := func(query *pgx.QueuedQuery) bool { return adapter.IsWrite(query.SQL) }
	return check(ctx, conn, func() bool { return slices.ContainsFunc(data.Batch.QueuedQueries, isWrite) })
}

func (tracer) TraceCopyFromStart(ctx context.Context, conn *pgx.Conn, _ pgx.TraceCopyFromStartData) context.Context {
	return check(ctx, conn, func() bool { return true })
}

func (tracer) TraceAcquireStart(ctx context.Context, _ *pgxpool.Pool, _ pgxpool.TraceAcquireStartData) context.Context {
	return ctx
}

func (tracer) TraceAcquireEnd(ctx context.Context, pool *pgxpool.Pool, data pgxpool.TraceAcquireEndData) {
	if answer, isProbe := ctx.Value(probeKey{}).(func()); isProbe {
		answer()
	}

	if data.Conn != nil {
		data.Conn.PgConn().CustomData()[poolKey] = pool
	}
}

func (tracer) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData)       {}
func (tracer) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData)   {}
func (tracer) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData)       {}
func (tracer) TraceCopyFromEnd(context.Context, *pgx.Conn, pgx.TraceCopyFromEndData) {}
