package postboxpgx

// This file creates pools that have the tracer. pgx accepts a tracer only before the pool exists.

import (
	"context"

	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgxpool"
)

// NewPool is [pgxpool.New] for a pool that has the [Tracer], so that a consumer can refuse a handler's write through
// the pool. The result is an ordinary pool, which the rest of the application can share.
func NewPool(ctx context.Context, connString string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(connString)
	if err != nil {
		return nil, err
	}
	return NewPoolWithConfig(ctx, config)
}

// NewPoolWithConfig is [NewPool] for a configuration from [pgxpool.ParseConfig]. The pool keeps the configuration's own
// tracer too, and config is not changed.
func NewPoolWithConfig(ctx context.Context, config *pgxpool.Config) (*pgxpool.Pool, error) {
	traced := config.Copy()

	traced.ConnConfig.Tracer = Tracer()
	if own := config.ConnConfig.Tracer; own != nil {
		traced.ConnConfig.Tracer = multitracer.New(own, Tracer())
	}

	return pgxpool.NewWithConfig(ctx, traced)
}
