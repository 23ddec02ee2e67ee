package postbox;

import java.sql.SQLException;

/**
 * The base class of postbox's own errors. Roll the transaction back.
 *
 * <p>It is an {@link SQLException}, so that the {@code catch} block which rolls back after other statements covers it.
 * If the database raised the error, the SQLSTATE and the vendor code are the driver's, and the cause is its exception.
 */
public abstract class PostboxException extends SQLException {
    private static final long serialVersionUID = 1L;

    PostboxException(String message, String sqlState, Throwable cause) {
        super(message, sqlState, cause instanceof SQLException driver ? driver.getErrorCode() : 0, cause);
    }
}
