package postbox;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.IntSupplier;

/** The leases that a worker holds, and how many more it wants. The dispatcher adds them, and the slots run them. */
final class HeldLeases {
    /** A worker takes as many leases ahead as it has finished in this time, so slow handlers get none. */
    private static final Duration AHEAD_WINDOW = Duration.ofMillis(100);
    private static final int AHEAD_MAX = 64;
    /** A lease that has waited this long for a slot goes back to the queue, where other workers can take it. */
    private static final Duration WAIT_MAX = Duration.ofMillis(500);
    /** Just below the time between heartbeats, so that most of them ask about the long handlers. */
    private static final Duration CHECK_INTERVAL = Duration.ofMillis(800);

    /** How many leases may run now, which can be fewer than the worker has slots. */
    private final IntSupplier concurrency;
    private final Deque<Waiting> waiting = new ArrayDeque<>();
    /** The leases of the slots. The value is null while a slot waits for a connection. */
    private final Map<String, Stopwatch> running = new HashMap<>();
    /** The leases whose handlers have run for a while, and whether each has a transaction. */
    private final Map<String, Boolean> watched = new HashMap<>();
    private final Set<String> lost = new HashSet<>();
    /** Successes without a transaction, until the database has confirmed them. */
    private final Map<String, Lease> done = new HashMap<>();
    /** Failures that a stopping worker could not record. They must expire, and not return as if never begun. */
    private final Set<String> abandoned = new HashSet<>();
    /** The leases whose handlers have asked for a pause that the database has not stored yet. */
    private final Set<String> pausing = new HashSet<>();
    private final Deque<Stopwatch> finished = new ArrayDeque<>();
    private Stopwatch sinceCheck = Stopwatch.start();
    private Stopwatch sinceRenewal = Stopwatch.start();
    private Duration term = Duration.ZERO;
    /** Grows with each sign of a pause. A lease that was requested in an earlier generation must not begin. */
    private long generation;
    /** Whether a pause has dropped leases since the last call of {@link #dropOverdue}. */
    private boolean hasWithdrawn;
    private boolean isStopping;
    private boolean isClosed;

    HeldLeases(IntSupplier concurrency) {
        this.concurrency = concurrency;
    }

    synchronized long generation() {
        return generation;
    }

    /** Takes the leases of a call that was decided on in the generation {@code requestedIn}. */
    synchronized void add(List<Lease> leases, long requestedIn) {
        if (requestedIn != generation) {
            hasWithdrawn |= !leases.isEmpty();
            return;
        }

        for (Lease lease : leases) {
            waiting.add(new Waiting(lease, Stopwatch.start()));
            notify();
        }
    }

    /** Waits for a lease, and marks it as running. Returns null once the worker has ended. */
    synchronized Lease start() throws InterruptedException {
        while (!isClosed && !mayStartNext()) {
            wait();
        }
        if (isClosed) {
            return null;
        }

        Lease lease = waiting.remove().lease();
        running.put(lease.id(), null);
        return lease;
    }

    /** Returns false if a pause has withdrawn the lease while its slot waited for a connection. */
    synchronized boolean begin(Lease lease) {
        return running.replace(lease.id(), null, Stopwatch.start());
    }

    /** States that the lease's handler has asked for a pause. The worker wants no lease until that one has finished. */
    synchronized void pauseFor(Lease lease) {
        pausing.add(lease.id());
        withdraw();
    }

    /**
     * Gives up every lease that has not begun, including those of a call that is in flight. Returns whether any lease
     * must go back to the queue.
     */
    synchronized boolean withdraw() {
        generation++;

        hasWithdrawn |= !waiting.isEmpty();
        waiting.clear();
        hasWithdrawn |= running.values().removeIf(Objects::isNull);
        return hasWithdrawn;
    }

    /** Makes the dispatcher ask about the lease from now on, and returns whether it is known to be lost. */
    synchronized boolean watch(Lease lease, boolean hasTransaction) {
        watched.put(lease.id(), hasTransaction);
        return lost.contains(lease.id());
    }

    /** Whether another worker may have taken the leases that no transaction locks. */
    synchronized boolean hasExpired() {
        return sinceRenewal.hasReached(term);
    }

    synchronized void complete(Lease lease) {
        done.put(lease.id(), lease);
        finish(lease);
    }

    synchronized void abandon(Lease lease) {
        abandoned.add(lease.id());
        finish(lease);
    }

    synchronized void finish(Lease lease) {
        running.remove(lease.id());
        watched.remove(lease.id());
        lost.remove(lease.id());
        pausing.remove(lease.id());

        finished.add(Stopwatch.start());
        if (finished.size() > AHEAD_MAX) {
            finished.remove();
        }
    }

    /** Returns whether any lease must go back to the queue. */
    synchronized boolean dropOverdue() {
        boolean hasDropped = waiting.removeIf(one -> isStopping || one.since().hasReached(WAIT_MAX)) || hasWithdrawn;
        hasWithdrawn = false;
        return hasDropped;
    }

    synchronized int wanted() {
        finished.removeIf(since -> since.hasReached(AHEAD_WINDOW));
        int allowance = finished.size();

        if (isStopping || !pausing.isEmpty() || waiting.size() > allowance / 2) {
            return 0;
        }
        return Math.max(0, concurrency.getAsInt() + allowance - size());
    }

    /** Whether no lease is held or has just ended. An event that a conflict has deferred is due again by then. */
    synchronized boolean isIdle() {
        return size() == 0 && (finished.isEmpty() || finished.getLast().hasReached(AHEAD_WINDOW));
    }

    synchronized int size() {
        return waiting.size() + running.size();
    }

    /** Returns the ids of the events whose success the database has not confirmed. */
    synchronized List<String> unconfirmedEvents() {
        return done.values().stream().flatMap(lease -> lease.messages().stream()).map(Message::eventId).toList();
    }

    /** Takes one snapshot, because the database returns a lease that is neither held nor done. */
    synchronized Report report() {
        Map<String, Long> held = new HashMap<>();
        waiting.forEach(one -> held.put(one.lease().id(), null));
        running.forEach((id, since) -> held.put(id, since == null ? null : since.elapsed().toMillis()));
        abandoned.forEach(id -> held.put(id, 0L));

        Map<String, Boolean> asked = Map.of();
        if (sinceCheck.hasReached(CHECK_INTERVAL)) {
            sinceCheck = Stopwatch.start();
            asked = Map.copyOf(watched);
        }
        return new Report(held, List.copyOf(done.keySet()), asked, Stopwatch.start());
    }

    synchronized void confirm(Report report, ReceiveQueue.Reply reply) {
        report.done().forEach(done::remove);
        reply.lost().stream().filter(watched::containsKey).forEach(lost::add);

        sinceRenewal = report.since();
        term = reply.term();
    }

    synchronized void stop() {
        isStopping = true;
    }

    synchronized void close() {
        isClosed = true;
        notifyAll();
    }

    private boolean mayStartNext() {
        return !isStopping && !waiting.isEmpty() && running.size() < concurrency.getAsInt();
    }

    /** What one call tells the database. */
    record Report(Map<String, Long> held, List<String> done, Map<String, Boolean> watched, Stopwatch since) {
        List<String> running(boolean hasTransaction) {
            return watched.keySet().stream().filter(id -> watched.get(id) == hasTransaction).toList();
        }
    }

    private record Waiting(Lease lease, Stopwatch since) {}
}
