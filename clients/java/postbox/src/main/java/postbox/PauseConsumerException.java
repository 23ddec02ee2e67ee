package postbox;

import java.time.Duration;
import java.util.Objects;

/**
 * Thrown by a handler if no event can succeed for a while, for example because a service is down or its quota is used
 * up. No worker of the consumer starts an event until the delay has passed, or until {@code postbox resume NAME}. The
 * event uses no attempt, and handlers that already run finish.
 *
 * <pre>{@code
 * throw new PauseConsumerException(Duration.ofMinutes(1), "the mail service's quota is used up");
 * }</pre>
 */
public final class PauseConsumerException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    private final Duration delay;

    /** Asks for a pause of {@code delay}, or at most 30 days. Operators read the reason in {@code postbox status}. */
    public PauseConsumerException(Duration delay, String reason) {
        this(delay, reason, null);
    }

    /** Like {@link #PauseConsumerException(Duration, String)}, with a cause that may be null. */
    public PauseConsumerException(Duration delay, String reason, Throwable cause) {
        super(Objects.requireNonNullElse(reason, "a handler asked for a pause"), cause);
        this.delay = Objects.requireNonNull(delay);
    }

    /** Returns the requested delay. */
    public Duration delay() {
        return delay;
    }
}
