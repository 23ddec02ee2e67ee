package postbox;

import java.time.Duration;
import java.util.Map;
import java.util.TreeMap;

/**
 * How a consumer retries a failed event, for {@link EventConsumer#retry}. A value that no running worker sets returns
 * to what SQL or a configuration file has set, or else to its default. Each method returns a copy. The database
 * validates the values when the worker starts.
 *
 * <pre>{@code
 * RetryPolicy retry = RetryPolicy.create().withAttemptsMax(5).withBackoff(Duration.ofSeconds(10));
 * }</pre>
 */
public final class RetryPolicy {
    private final Map<String, Object> options;

    private RetryPolicy(Map<String, Object> options) {
        this.options = options;
    }

    /** Returns a policy that sets nothing. */
    public static RetryPolicy create() {
        return new RetryPolicy(Map.of());
    }

    /** Sets the number of attempts after which an event is dead. */
    public RetryPolicy withAttemptsMax(int attempts) {
        return with("attempts_max", attempts);
    }

    /** Sets the wait after the first failed attempt. It doubles with each further one. */
    public RetryPolicy withBackoff(Duration wait) {
        return with("backoff_ms", wait.toMillis());
    }

    /** Sets the longest wait between two attempts. */
    public RetryPolicy withBackoffMax(Duration wait) {
        return with("backoff_max_ms", wait.toMillis());
    }

    /** Sets whether a dead event holds back the later events of its aggregate. */
    public RetryPolicy withDeadBlocks(boolean blocks) {
        return with("dead_blocks", blocks);
    }

    /** Returns a copy of the values, by their names in the routine {@code join_queue}. */
    Map<String, Object> toOptions() {
        return new TreeMap<>(options);
    }

    /** Returns a copy in which the other policy's values replace this one's. */
    RetryPolicy overriddenBy(RetryPolicy other) {
        Map<String, Object> merged = toOptions();
        merged.putAll(other.options);
        return new RetryPolicy(merged);
    }

    private RetryPolicy with(String key, Object value) {
        Map<String, Object> copy = toOptions();
        copy.put(key, value);
        return new RetryPolicy(copy);
    }
}
