package postbox;

/** The aggregate already has an event with this sequence number, or has published a greater one. */
public final class SequenceConflictException extends PostboxException {
    private static final long serialVersionUID = 1L;

    SequenceConflictException(String message, String sqlState, Throwable cause) {
        super(message, sqlState, cause);
    }
}
