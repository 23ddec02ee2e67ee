package postbox;

/** Thrown by a handler to make its event dead at once, because no retry can succeed. */
public final class PermanentException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    /** Operators see the reason. */
    public PermanentException(String reason) {
        super(reason);
    }

    /** Like {@link #PermanentException(String)}, with a cause that may be null. */
    public PermanentException(String reason, Throwable cause) {
        super(reason, cause);
    }
}
