package main

import (
	"context"
	"encoding/json"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// startBare runs the handlers alone, without any queue.
func startBare(ctx context.Context, pool *pgxpool.Pool, effects *effects, size int) (stop func()) {
	payload := must(json.Marshal(randomOrder(size)))

	handle := func(tx pgx.Tx, event int64) error {
		if err := json.Unmarshal(payload, new(order)); err != nil {
			return err
		}
		return effects.write(ctx, tx, strconv.FormatInt(event, 10))
	}

	var taken atomic.Int64
	var running sync.WaitGroup
	for range handlers {
		running.Go(func() {
			for event := taken.Add(1); event <= effects.expected; event = taken.Add(1) {
				check(pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return handle(tx, event) }))
			}
		})
	}
	return running.Wait
}
