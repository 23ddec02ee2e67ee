package postbox;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** The leases that a worker holds, and how many more it wants. The dispatcher adds them, and the slots run them. */
final class HeldLeases {
    /** A worker takes as many leases ahead as it has finished in this time, so slow handlers get none. */
    private static final Duration AHEAD_WINDOW = Duration.ofMillis(100);
    private static final int AHEAD_MAX = 64;
    /** A lease that has waited this long for a slot goes back to the queue, where other workers can take it. */
    private static final Duration WAIT_MAX = Duration.ofMillis(500);

    private final Deque<Waiting> waiting = new ArrayDeque<>();
    private final Map<String, Stopwatch> running = new HashMap<>();
    private final Deque<Stopwatch> finished = new ArrayDeque<>();
    private boolean isStopping;
    private boolean isClosed;

    synchronized void add(List<Lease> leases) {
        for (Lease lease : leases) {
            waiting.add(new Waiting(lease, Stopwatch.start()));
            notify();
        }
    }

    /** Waits for a lease, and marks it as running. Returns null once the worker has ended. */
    synchronized Lease start() throws InterruptedException {
        while (!isClosed && (waiting.isEmpty() || isStopping && waiting.peek().lease().isGuarded())) {
            wait();
        }
        if (isClosed) {
            return null;
        }

        Lease lease = waiting.remove().lease();
        running.put(lease.id(), Stopwatch.start());
        return lease;
    }

    synchronized void finish(Lease lease) {
        running.remove(lease.id());

        finished.add(Stopwatch.start());
        if (finished.size() > AHEAD_MAX) {
            finished.remove();
        }
    }

    /** Returns whether any was dropped. Leases from {@code take} cannot be returned, and always have a free slot. */
    synchronized boolean dropOverdue() {
        return waiting.removeIf(one -> one.lease().isGuarded() && (isStopping || one.since().hasReached(WAIT_MAX)));
    }

    synchronized int wanted(int concurrency) {
        finished.removeIf(since -> since.hasReached(AHEAD_WINDOW));
        int allowance = finished.size();

        return isStopping || waiting.size() > allowance / 2 ? 0 : Math.max(0, concurrency + allowance - size());
    }

    /** Whether no lease is held or has just ended. An event that a conflict has deferred is due again by then. */
    synchronized boolean isIdle() {
        return size() == 0 && (finished.isEmpty() || finished.getLast().hasReached(AHEAD_WINDOW));
    }

    synchronized int size() {
        return waiting.size() + running.size();
    }

    /** Returns the argument {@code held} of {@code dispatch}. */
    synchronized String toJson() {
        Map<String, Long> held = new HashMap<>();
        waiting.forEach(one -> held.put(one.lease().id(), null));
        running.forEach((id, since) -> held.put(id, since.elapsed().toMillis()));
        return Json.writeOwn(held);
    }

    synchronized void stop() {
        isStopping = true;
    }

    synchronized void close() {
        isClosed = true;
        notifyAll();
    }

    private record Waiting(Lease lease, Stopwatch since) {}
}
