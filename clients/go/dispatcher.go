package postbox

// This file takes the leases for all of a worker's slots, and sends its heartbeats.

import (
	"errors"
	"time"

	"postbox/internal/adapter"
)

const (
	heartbeatInterval = time.Second
	// doneWaitMax is how long completions wait for a call that also takes leases.
	doneWaitMax = 20 * time.Millisecond
	// frozenInterval is how often a worker on MySQL looks for frozen workers.
	frozenInterval = 3 * time.Second
	// leasesMax is the limit of the SQL procedure dispatch_leases.
	leasesMax = 10_000
)

type dispatcher[Tx any] struct {
	*run[Tx]
	mode       runMode
	answeredAt time.Time
	checkedAt  time.Time
	isDeclared bool
	charset    resultCharset
	// sweptAt is when the worker last looked for frozen workers.
	sweptAt time.Time
	// waitLoggedAt is when the worker last logged that it waits for a migration.
	waitLoggedAt time.Time
	// emptyAt is when a stopping worker's last slot became free.
	emptyAt time.Time
	// quietFor is the wait that the reply in this step has named, if the worker may follow it. Otherwise it is 0.
	quietFor time.Duration
	// warned has the warnings in the database's previous list.
	warned map[warningKey]bool
}

func (d *dispatcher[Tx]) loop() {
	wait := idleMin
	for d.ctx.Err() == nil && !d.hasFinished() {
		d.failureLog.tick(d.ctx, time.Now())

		// This step sees every lease that has committed so far.
		select {
		case <-d.commits:
		default:
		}
		d.quietFor = 0

		switch hasTaken, err := d.step(); {
		case err != nil:
			d.report(err)
			wait = min(2*wait, reconnectDelay)
		case d.quietFor > 0:
			wait = d.held.untilDrop(min(d.quietFor, d.config.PollInterval, heartbeatInterval), time.Now())
		case hasTaken:
			wait = idleMin
		default:
			wait = min(2*wait, d.config.PollInterval, heartbeatInterval-time.Since(d.answeredAt))
			wait = max(d.held.untilDrop(wait, time.Now()), idleMin)
		}

		if d.sleep(wait) {
			wait = idleMin
		}
	}

	if !d.isDeclared || d.ctx.Err() != nil {
		return
	}
	if err := d.leave(); err != nil && d.failure.Load() == nil {
		d.warn("could not leave the queue; the worker's leases will expire", "error", err)
	}
}

// sleep reports whether something has ended the wait. A commit does not end a wait that the database has named.
func (d *dispatcher[Tx]) sleep(wait time.Duration) bool {
	commits := d.commits
	if d.quietFor > 0 {
		commits = nil
	}

	select {
	case <-d.wakes:
		return true
	case <-commits:
		return true
	case <-d.ctx.Done():
	case <-time.After(wait):
	}
	return false
}

// hasFinished reports whether the worker is stopping, holds no lease, and has tried to report its completions.
func (d *dispatcher[Tx]) hasFinished() bool {
	if !d.isStopping() || d.held.count() > 0 {
		return false
	}

	if d.emptyAt.IsZero() {
		d.emptyAt = time.Now()
	}
	return !d.held.hasDone() || time.Since(d.emptyAt) >= cleanupMax
}

// step calls the database if there is a reason to, and reports whether that gave any lease.
func (d *dispatcher[Tx]) step() (bool, error) {
	d.held.resize(d.concurrency())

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

	interval := heartbeatInterval
	if d.held.hasDone() {
		interval = doneWaitMax
	}
	if wanted == 0 && !hasDropped && now.Sub(d.answeredAt) < interval {
		return false, nil
	}

	leases, err := d.fetch(wanted)
	if err != nil {
		return false, err
	}

	d.answeredAt = time.Now()
	d.held.resize(d.concurrency()) // another consumer may have started during the call
	d.held.add(leases, d.answeredAt)
	d.fillSlots()
	return len(leases) > 0, nil
}

func (d *dispatcher[Tx]) fetch(wanted int) ([]*lease, error) {
	if !d.isDeclared {
		if isDeclared, err := d.declare(); !isDeclared {
			return nil, err
		}
		d.isDeclared = true
	}

	if err := d.endFrozen(); err != nil {
		return nil, err
	}

	began := time.Now()
	epoch := d.held.currentEpoch()
	req := d.newRequest(wanted, began)
	reply, err := d.dispatchLeases(req)
	if err != nil {
		return nil, err
	}

	safeUntil := began.Add(time.Duration(reply.LeaseMillis) * time.Millisecond)
	d.safeUntil.Store(&safeUntil)
	d.held.confirm(req, reply.Lost)
	if reply.Warnings != nil {
		d.logNewWarnings(reply.Warnings)
	}
	if reply.Paused != nil {
		d.held.withdraw()
	}
	if reply.IsDrained && !d.isStopping() {
		d.endDrained(reply)
	}
	if d.isListening.Load() && d.mode != untilEmpty && !d.isStopping() {
		d.quietFor = time.Duration(reply.WaitMillis) * time.Millisecond
	}

	for _, l := range reply.leases {
		l.isExternal = d.isExternal(l.messages[0])
		l.epoch = epoch
	}
	return reply.leases, nil
}

// endDrained ends a run until empty, and keeps the reason why it may leave events behind.
func (d *dispatcher[Tx]) endDrained(reply *reply) {
	switch {
	case reply.Obstacle != nil:
		d.fail(&ObstacleError{Text: *reply.Obstacle})
	case reply.Paused != nil:
		d.paused.Store(&PausedError{Reason: *reply.Paused})
	}
	d.stop()
}

func (d *dispatcher[Tx]) logNewWarnings(warnings []queueWarning) {
	previous := d.warned
	d.warned = make(map[warningKey]bool, len(warnings))

	for _, warning := range warnings {
		key := warningKey{warning.Code, warning.Subject}
		if !previous[key] {
			d.logger().Log(d.ctx, warning.logLevel(), "postbox: "+warning.Text, "code", warning.Code)
		}
		d.warned[key] = true
	}
}

func (d *dispatcher[Tx]) newRequest(wanted int, now time.Time) request {
	checksLeases := now.Sub(d.checkedAt) >= heartbeatInterval
	if checksLeases {
		d.checkedAt = now
	}

	req := d.held.describe(checksLeases, now)
	req.wanted = wanted
	req.UntilEmpty = d.mode == untilEmpty
	if d.client.driver.Database() == adapter.Postgres {
		req.InlineMax = inlineBytesMax
	}
	return req
}

func (d *dispatcher[Tx]) report(err error) {
	size := d.pool.Size()
	isPoolBusy := errors.Is(err, errNoConnection) && size > 0 && d.borrowed.Load() >= int64(size)
	isServerBusy := isServerFull(err) && d.borrowed.Load() > 0
	isOverdue := d.mode == untilEmpty && time.Since(d.answeredAt) >= d.statementTimeout

	switch {
	case isPoolBusy || isServerBusy:
		d.warn("no connection is free for the worker's heartbeat")
	case d.isDeclared && hasState(err, "PB011") && !isOverdue:
		d.warn("the consumer was removed, so the worker declares it again")
		d.isDeclared = false
	case isFatal(err) || isOverdue:
		d.fail(err)
	case hasState(err, "PB009"):
		d.warn("a lease ended before its payloads were read, so the worker asks for its events again", "error", err)
	case d.ctx.Err() == nil:
		d.warn("the database is unavailable; the worker keeps trying", "error", err)
	}
}
