package main

import (
	"context"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

type executor interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
}

type cost struct {
	elapsed time.Duration
	// cpu is the whole process's user and system time.
	cpu time.Duration
}

// effects measures the handlers, from the first call to the last write.
type effects struct {
	expected int64
	// delay precedes each write.
	delay   time.Duration
	written atomic.Int64
	spent   chan cost

	start      sync.Once
	startedAt  time.Time
	cpuAtStart time.Duration
}

func (e *effects) write(ctx context.Context, db executor, event string) error {
	return e.measure(1, func() error {
		_, err := db.Exec(ctx, "INSERT INTO effect VALUES ($1)", event)
		return err
	})
}

func (e *effects) writeAll(ctx context.Context, db executor, events []string) error {
	return e.measure(len(events), func() error {
		_, err := db.Exec(ctx, "INSERT INTO effect SELECT unnest($1::text[])", events)
		return err
	})
}

func (e *effects) measure(count int, insert func() error) error {
	e.start.Do(func() {
		e.startedAt = time.Now()
		e.cpuAtStart = cpuTime()
	})
	time.Sleep(e.delay)

	err := insert()
	if e.written.Add(int64(count)) == e.expected {
		e.spent <- cost{elapsed: time.Since(e.startedAt), cpu: cpuTime() - e.cpuAtStart}
	}
	return err
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
