package main

import (
	"context"
	"log/slog"
	"os"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

func (order) Kind() string { return "order" }

type riverWorker struct {
	river.WorkerDefaults[order]
	pool            *pgxpool.Pool
	effects         *effects
	isTransactional bool
}

func (w *riverWorker) Work(ctx context.Context, job *river.Job[order]) error {
	event := strconv.FormatInt(job.ID, 10)
	if !w.isTransactional {
		return w.effects.write(ctx, w.pool, event)
	}

	return pgx.BeginFunc(ctx, w.pool, func(tx pgx.Tx) error {
		if err := w.effects.write(ctx, tx, event); err != nil {
			return err
		}
		_, err := river.JobCompleteTx[*riverpgxv5.Driver](ctx, tx, job)
		return err
	})
}

func startRiver(ctx context.Context, worker *riverWorker, size int) (stop func()) {
	driver := riverpgxv5.New(worker.pool)
	must(must(rivermigrate.New(driver, nil)).Migrate(ctx, rivermigrate.DirectionUp, nil))

	workers := river.NewWorkers()
	river.AddWorker(workers, worker)
	client := must(river.NewClient(driver, &river.Config{
		FetchCooldown: river.FetchCooldownMin, // the default allows only ten fetches a second
		Logger:        slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})),
		Queues:        map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: handlers}},
		Workers:       workers,
	}))

	job := river.InsertManyParams{Args: randomOrder(size)}
	must(client.InsertManyFast(ctx, slices.Repeat([]river.InsertManyParams{job}, int(worker.effects.expected))))
	must(worker.pool.Exec(ctx, "ANALYZE river_job; CHECKPOINT"))

	check(client.Start(ctx))
	return func() {
		check(client.Stop(ctx))
		must(worker.pool.Exec(ctx, "TRUNCATE river_job")) // its vacuum would slow the next contender
	}
}
