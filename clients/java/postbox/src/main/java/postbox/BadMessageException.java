package postbox;

/** A message cannot be decoded, or its payload does not fit its type. The text never quotes the payload. */
public final class BadMessageException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    BadMessageException(String message, Throwable cause) {
        super(message, cause);
    }
}
