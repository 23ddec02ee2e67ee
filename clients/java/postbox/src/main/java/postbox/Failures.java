package postbox;

import java.io.IOException;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletionException;
import java.util.stream.Stream;
import postbox.internal.Throwables;

/** Classifies exceptions by their causes, because frameworks wrap the driver's. */
final class Failures {
    /** A missing object or privilege, a missing schema, and postbox's own errors. */
    private static final List<String> CLASSES_PERMANENT = List.of("42", "3F", "PB");
    /** Invalid data, a violated constraint, an invalid statement, a view's check option, and a trigger's error. */
    private static final String[] CLASSES_REJECTED = {"22", "23", "42", "44", "P0"};
    /** By name, because the ORMs are optional. */
    private static final Set<String> OPTIMISTIC_LOCKS = Set.of(
        "jakarta.persistence.OptimisticLockException",
        "org.hibernate.StaleStateException",
        "org.springframework.dao.OptimisticLockingFailureException");
    /** MySQL's deadlock, and MariaDB's conflict under snapshot isolation. */
    private static final Set<Integer> CODES_ROLLED_BACK = Set.of(1213, 1020);
    private static final Set<Integer> CODES_READ_ONLY = Set.of(1290, 1792, 1836);
    /** MySQL reports its limits on connections and prepared statements in class 42, although they pass. */
    private static final Set<Integer> CODES_LIMIT = Set.of(1203, 1226, 1461);
    /** MySQL has one code for a missing routine and a missing savepoint. */
    private static final int CODE_MISSING = 1305;
    private static final int CODE_NOT_GRANTED = 1370;
    private static final int CODE_NO_DATABASE = 1049;

    private Failures() {}

    /** Whether the error is a serialization failure or a deadlock. */
    static boolean isConflict(Throwable error) {
        return hasState(error, "40001", "40P01") || rollsBack(error);
    }

    static boolean isOptimisticLock(Throwable error) {
        return causes(error, Throwable.class)
            .flatMap(cause -> Stream.<Class<?>>iterate(cause.getClass(), Objects::nonNull, Class::getSuperclass))
            .anyMatch(type -> OPTIMISTIC_LOCKS.contains(type.getName()));
    }

    /** Whether the server has rolled the whole transaction back by itself. */
    static boolean rollsBack(Throwable error) {
        return hasCode(error, CODES_ROLLED_BACK);
    }

    /** Whether the connection is broken, or leads to a server that has become read-only. */
    static boolean spoilsConnection(Throwable error) {
        return hasState(error, "08", "25006") || hasCode(error, CODES_READ_ONLY);
    }

    /** Whether the routine or its schema is missing. MySQL hides that from a user who may not call the routine. */
    static boolean isMissingRoutine(SQLException error) {
        return hasState(error, "42883", "3F000")
            || hasCode(error, Set.of(CODE_MISSING, CODE_NOT_GRANTED, CODE_NO_DATABASE));
    }

    static boolean isMissingSavepoint(SQLException error) {
        return hasState(error, "3B001", "25P01") || error.getErrorCode() == CODE_MISSING;
    }

    /** Whether an error of the worker's own calls needs an operator. PB009 only means that a lease has expired. */
    static boolean isFatal(Throwable error) {
        if (hasCode(error, CODES_LIMIT)) {
            return false;
        }

        if (OwnerCheck.isDenial(error)) {
            return true;
        }

        return !isExternal(error) || error instanceof SQLFeatureNotSupportedException || states(error)
            .anyMatch(state -> !state.equals("PB009") && CLASSES_PERMANENT.stream().anyMatch(state::startsWith));
    }

    /** Whether the database or the application has rejected a transaction's work, so that a retry would fail too. */
    static boolean isRejection(Throwable error) {
        return !isOptimisticLock(error) && (!isExternal(error) || hasState(error, CLASSES_REJECTED));
    }

    static boolean hasState(Throwable error, String... prefixes) {
        return states(error).anyMatch(state -> Stream.of(prefixes).anyMatch(state::startsWith));
    }

    static boolean hasCause(Throwable error, Class<? extends Throwable> type) {
        return causes(error, type).findAny().isPresent();
    }

    /** Returns the database error of another thread, and throws any other error of that thread as unchecked. */
    static SQLException unwrap(Exception wrapper) {
        if (wrapper.getCause() instanceof SQLException database) {
            return database;
        }
        throw new CompletionException(wrapper.getCause());
    }

    /** Returns the innermost error with an SQLSTATE, because the outer ones follow from it. */
    static Optional<SQLException> databaseCause(Throwable error) {
        return causes(error, SQLException.class)
            .filter(cause -> state(cause) != null)
            .reduce((_, inner) -> inner);
    }

    static Optional<PauseConsumerException> requestedPause(Throwable error) {
        return causes(error, PauseConsumerException.class).findFirst();
    }

    /** Returns the delay of a pause, or else that of a request to try later. */
    static Optional<Duration> requestedDelay(Throwable error) {
        return requestedPause(error).map(PauseConsumerException::delay)
            .or(() -> causes(error, RetryLaterException.class).findFirst().map(RetryLaterException::delay));
    }

    /** Returns the SQLSTATE, or null. A handler's exception can override that method with one that fails. */
    static String state(SQLException error) {
        return Throwables.read(error::getSQLState, null);
    }

    /** Returns MySQL's error number, or 0. */
    static int code(SQLException error) {
        return Throwables.read(error::getErrorCode, 0);
    }

    /** Whether the error comes from the database or the network. */
    private static boolean isExternal(Throwable error) {
        return hasCause(error, SQLException.class) || hasCause(error, IOException.class);
    }

    private static boolean hasCode(Throwable error, Set<Integer> codes) {
        return causes(error, SQLException.class).map(Failures::code).anyMatch(codes::contains);
    }

    private static Stream<String> states(Throwable error) {
        return causes(error, SQLException.class).map(Failures::state).filter(Objects::nonNull);
    }

    static <T> Stream<T> causes(Throwable error, Class<T> type) {
        return Throwables.causes(error).stream().filter(type::isInstance).map(type::cast);
    }
}
