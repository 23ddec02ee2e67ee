package postbox;

import java.time.Duration;
import java.util.Objects;

/**
 * Thrown by a handler to get its event again later, without using an attempt. Only this event and its aggregate's later
 * events wait. To make all of the consumer's events wait, throw {@link PauseConsumerException}.
 */
public final class RetryLaterException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    private final Duration delay;

    /** Asks for the event after {@code delay}, or at most 30 days. Operators see the reason. */
    public RetryLaterException(Duration delay, String reason) {
        this(delay, reason, null);
    }

    /** Like {@link #RetryLaterException(Duration, String)}, with a cause that may be null. */
    public RetryLaterException(Duration delay, String reason, Throwable cause) {
        super(reason, cause);
        this.delay = Objects.requireNonNull(delay);
    }

    /** Returns the requested delay. */
    public Duration delay() {
        return delay;
    }
}
