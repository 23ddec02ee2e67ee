package testkit;

import java.io.PrintWriter;
import java.sql.SQLException;

/** An exception with one method that fails. */
public final class BrokenException extends SQLException {
    private static final long serialVersionUID = 1L;

    private final Flaw flaw;

    public BrokenException(Flaw flaw) {
        super("out of stock");
        this.flaw = flaw;
    }

    @Override
    public String getMessage() {
        failFor(Flaw.MESSAGE);
        return flaw == Flaw.RECURSIVE_MESSAGE ? toString() : super.getMessage();
    }

    @Override
    public String toString() {
        failFor(Flaw.TO_STRING);
        return flaw == Flaw.NULL_TO_STRING ? null : super.toString();
    }

    @Override
    public Throwable getCause() {
        failFor(Flaw.CAUSE);
        return switch (flaw) {
            case CYCLIC_CAUSE -> this;
            case ENDLESS_CAUSE -> new BrokenException(flaw);
            default -> null;
        };
    }

    @Override
    public StackTraceElement[] getStackTrace() {
        failFor(Flaw.STACK_TRACE);
        return flaw == Flaw.NULL_STACK_TRACE ? null : super.getStackTrace();
    }

    @Override
    public void printStackTrace(PrintWriter writer) {
        failFor(Flaw.PRINT);
        super.printStackTrace(writer);
    }

    @Override
    public String getSQLState() {
        failFor(Flaw.STATE);
        return "23000";
    }

    @Override
    public int getErrorCode() {
        failFor(Flaw.CODE);
        return 0;
    }

    private void failFor(Flaw method) {
        if (flaw == method) {
            throw new UnsupportedOperationException(method.name());
        }
    }

    public enum Flaw {
        MESSAGE, RECURSIVE_MESSAGE, TO_STRING, NULL_TO_STRING, CAUSE, CYCLIC_CAUSE, ENDLESS_CAUSE, STACK_TRACE,
        NULL_STACK_TRACE, PRINT, STATE, CODE
    }
}
