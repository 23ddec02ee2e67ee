package postbox;

/** The payload exceeds the size limit. The SQLSTATE is PB001. */
public final class PayloadTooLargeException extends PostboxException {
    private static final long serialVersionUID = 1L;

    PayloadTooLargeException(String message, Throwable cause) {
        super(message, "PB001", cause);
    }
}
