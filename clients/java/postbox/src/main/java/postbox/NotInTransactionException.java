package postbox;

/** The connection is in autocommit mode, so the call could not be rolled back with your own changes. */
public final class NotInTransactionException extends PostboxException {
    private static final long serialVersionUID = 1L;

    NotInTransactionException() {
        super("the connection is not in a transaction; hint: call setAutoCommit(false) first", "25000", null);
    }
}
