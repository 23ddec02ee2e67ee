package postbox;

import java.time.Duration;
import java.util.Optional;

/** How a lease ends after a rollback. The comment of the procedure {@code end_lease} explains each kind. */
record Outcome(Kind kind, Duration delay, Throwable error) {
    /** The wait after a failure that is not the event's fault. */
    private static final Duration CONFLICT_DELAY = Duration.ofMillis(20);
    /** The longest delay that the queue accepts. */
    private static final Duration DELAY_MAX = Duration.ofDays(30);

    static Outcome blameless(Throwable error) {
        return new Outcome(Kind.DEFERRED, CONFLICT_DELAY, error);
    }

    /** Classifies a failure after the handler has begun. */
    static Outcome of(Throwable error, boolean hasEndedTransaction) {
        if (hasEndedTransaction && !Failures.rollsBack(error)) {
            return new Outcome(Kind.ENDED, Duration.ZERO, error);
        }
        if (Failures.isConflict(error)) {
            return blameless(error);
        }

        Optional<Duration> delay = Failures.requestedDelay(error);
        if (delay.isPresent()) {
            return new Outcome(Kind.DEFERRED, delay.get(), error);
        }
        if (Failures.hasCause(error, PermanentException.class)) {
            return new Outcome(Kind.DEAD, Duration.ZERO, error);
        }
        return new Outcome(error instanceof Handlers.Unhandled ? Kind.UNHANDLED : Kind.FAILED, Duration.ZERO, error);
    }

    double seconds() {
        return delay.isNegative() ? 0 : Waits.min(delay, DELAY_MAX).toMillis() / 1e3;
    }

    enum Kind { FAILED, DEFERRED, DEAD, UNHANDLED, ENDED }
}
