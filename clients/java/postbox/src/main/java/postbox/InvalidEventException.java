package postbox;

/** The event has an invalid name, header, payload or delay, or an id that is too long. */
public final class InvalidEventException extends PostboxException {
    private static final long serialVersionUID = 1L;

    InvalidEventException(String message, String sqlState, Throwable cause) {
        super(message, sqlState, cause);
    }
}
