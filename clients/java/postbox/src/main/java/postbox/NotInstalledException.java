package postbox;

/** A schema, table or function of postbox is missing. Run {@code postbox migrate}. */
public final class NotInstalledException extends PostboxException {
    private static final long serialVersionUID = 1L;

    NotInstalledException(String message, String sqlState, Throwable cause) {
        super(message, sqlState, cause);
    }
}
