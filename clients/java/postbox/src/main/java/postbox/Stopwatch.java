package postbox;

import java.time.Duration;

/** Measures time on the monotonic clock. */
record Stopwatch(long startNanos) {
    static Stopwatch start() {
        return new Stopwatch(System.nanoTime());
    }

    Duration elapsed() {
        return Duration.ofNanos(System.nanoTime() - startNanos);
    }

    boolean hasReached(Duration limit) {
        return elapsed().compareTo(limit) >= 0;
    }
}
