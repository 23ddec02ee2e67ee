package main

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

// By default, a worker starts at most ten jobs a second, so fewer workers would limit River's rate.
const riverWorkers = 1_000

func (order) Kind() string { return "order" }

// A cooldown of 0 selects River's default.
func startRiver(ctx context.Context, s *shop, cooldown time.Duration) (publish publisher, stop func()) {
	driver := riverpgxv5.New(s.pool)
	must(must(rivermigrate.New(driver, nil)).Migrate(ctx, rivermigrate.DirectionUp, nil))

	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[order]) error {
		return pgx.BeginFunc(ctx, s.pool, func(tx pgx.Tx) error {
			if err := s.bill(ctx, tx, job.Args); err != nil {
				return err
			}
			_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
			return err
		})
	}))

	client := must(river.NewClient(driver, &river.Config{
		FetchCooldown: cooldown,
		Queues:        map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: riverWorkers}},
		Workers:       workers,
	}))
	check(client.Start(ctx))

	publish = func(ctx context.Context, tx pgx.Tx, placed order) error {
		jobs := slices.Repeat([]river.InsertManyParams{{Args: placed}}, s.consumers)
		_, err := client.InsertManyTx(ctx, tx, jobs)
		return err
	}
	return publish, func() { check(client.Stop(ctx)) }
}
