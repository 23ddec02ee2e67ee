package postbox;

/** The inbox got an empty event id, or a sequence number below 1. The SQLSTATE is PB005. */
public final class InvalidIdException extends PostboxException {
    private static final long serialVersionUID = 1L;

    InvalidIdException(String message, Throwable cause) {
        super(message, "PB005", cause);
    }
}
