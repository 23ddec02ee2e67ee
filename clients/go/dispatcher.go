package postbox

// This file takes the leases for all of a worker's slots, and sends its heartbeats.

import (
	"errors"
	"time"
)

const (
	heartbeatInterval = time.Second
	// migrationInterval is how often a worker on the queue's first version looks whether that has been migrated.
	migrationInterval = time.Minute
	// leasesMax is the limit of the SQL procedure dispatch.
	leasesMax = 10_000
)

type dispatcher[Tx any] struct {
	*run[Tx]
	mode       runMode
	answeredAt time.Time
	isDeclared bool
	// missingAt is when the procedure dispatch was last found missing. It is zero if the procedure exists.
	missingAt time.Time
}

// loop returns once the worker is stopping and holds no lease.
func (d *dispatcher[Tx]) loop() {
	wait := idleMin
	for d.ctx.Err() == nil && (!d.isStopping() || d.held.count() > 0) {
		switch hasTaken, err := d.step(); {
		case err != nil:
			d.report(err)
			wait = min(2*wait, reconnectDelay)
		case hasTaken:
			wait = idleMin
		default:
			wait = min(2*wait, d.config.PollInterval, heartbeatInterval-time.Since(d.answeredAt))
			wait = max(d.held.untilDrop(wait, time.Now()), idleMin)
		}

		if pause(d.ctx, wait, d.wakes) {
			wait = idleMin
		}
	}

	if !d.missingAt.IsZero() || d.ctx.Err() != nil {
		return
	}
	if err := d.leave(); err != nil && d.failure.Load() == nil {
		d.warn("could not leave the queue; the worker's leases will expire", "error", err)
	}
}

// step calls the database if there is a reason to, and reports whether that gave any lease.
func (d *dispatcher[Tx]) step() (bool, error) {
	now := time.Now()
	isStopping := d.isStopping()
	patience := waitMax
	if isStopping {
		patience = 0
	}
	hasDropped := d.held.dropWaiting(patience, now)

	wanted := 0
	if !hasDropped && !isStopping {
		wanted = min(d.held.wanted(now), leasesMax)
	}
	if wanted == 0 && !hasDropped && now.Sub(d.answeredAt) < heartbeatInterval {
		return false, nil
	}

	wasIdle := wanted > 0 && d.held.count() == 0
	leases, err := d.fetch(wanted)
	if err == nil && len(leases) == 0 && wasIdle && d.mode == untilEmpty {
		err = d.stopIfDrained()
	}
	if err != nil {
		return false, err
	}

	d.answeredAt = time.Now()
	d.held.add(leases, d.answeredAt)
	d.fillSlots()
	return len(leases) > 0, nil
}

func (d *dispatcher[Tx]) fetch(wanted int) ([]*lease, error) {
	if d.declares && !d.isDeclared {
		if err := d.declareConsumer(); err != nil {
			return nil, err
		}
		d.isDeclared = true
	}

	if d.missingAt.IsZero() || time.Since(d.missingAt) >= migrationInterval {
		leases, err := d.dispatch(wanted)
		if err == nil {
			d.missingAt = time.Time{}
		}
		if !hasState(err, "42883") && !hasMySQLNumber(err, 1305) {
			return leases, err
		}

		if d.missingAt.IsZero() {
			d.warn("the queue cannot notice a handler that ends its transaction; hint: run `postbox migrate`")
		}
		d.missingAt = time.Now()
	}

	// A lease from take uses an attempt if it expires, so it must not wait for a slot or for another's connection.
	count := d.held.count()
	size := d.pool.Size()
	if wanted == 0 || count >= d.config.Concurrency || size > 0 && count >= size {
		return nil, nil
	}

	leases, err := d.take()
	if len(leases) > 0 {
		d.wake() // further slots may be free
	}
	return leases, err
}

func (d *dispatcher[Tx]) stopIfDrained() error {
	if d.missingAt.IsZero() {
		if isDrained, err := d.ask(d.queue.isDrained(d.consumer)); !isDrained {
			return err
		}
	}

	d.stop()
	return nil
}

func (d *dispatcher[Tx]) report(err error) {
	size := d.pool.Size()
	isPoolBusy := errors.Is(err, errNoConnection) && size > 0 && d.borrowed.Load() >= int64(size)
	isOverdue := d.mode == untilEmpty && time.Since(d.answeredAt) >= d.statementTimeout

	switch {
	case isPoolBusy:
		d.warn("no connection is free for the worker's heartbeat")
	case d.isDeclared && hasState(err, "PB011") && !isOverdue:
		d.warn("the consumer was removed, so the worker declares it again")
		d.isDeclared = false
	case isFatal(err) || isOverdue:
		d.fail(err)
	case d.ctx.Err() == nil:
		d.warn("the database is unavailable; the worker keeps trying", "error", err)
	}
}
