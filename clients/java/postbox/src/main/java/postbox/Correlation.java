package postbox;

import java.util.Optional;

/**
 * The current thread's correlation id, which publishing adds as the header {@code correlation_id}. A handler runs with
 * the correlation id of its event.
 */
public final class Correlation {
    static final String HEADER = "correlation_id";
    private static final ThreadLocal<String> CURRENT = new ThreadLocal<>();

    private Correlation() {}

    /** Returns the correlation id, if one is set. */
    public static Optional<String> current() {
        return Optional.ofNullable(CURRENT.get());
    }

    /** Runs the action with this correlation id, or without any if it is null, and then restores the previous one. */
    public static <T, E extends Exception> T call(String id, Action<T, E> action) throws E {
        String previous = CURRENT.get();
        CURRENT.set(id);
        try {
            return action.call();
        } finally {
            if (previous == null) {
                CURRENT.remove();
            } else {
                CURRENT.set(previous);
            }
        }
    }

    /** Code that runs with a correlation id. */
    @FunctionalInterface
    public interface Action<T, E extends Exception> {
        /** Runs the code and returns its result, which may be null. */
        T call() throws E;
    }
}
