package postbox;

import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Classifies exceptions by their causes, because frameworks wrap the driver's. */
final class Failures {
    /** A chain of causes can have a cycle. */
    private static final int CAUSES_MAX = 20;
    /** A missing object or privilege, a missing schema, and postbox's own errors. */
    private static final List<String> CLASSES_PERMANENT = List.of("42", "3F", "PB");

    private Failures() {}

    /** Whether the error is a serialization failure or a deadlock. */
    static boolean isConflict(Throwable error) {
        return states(error).anyMatch(state -> state.equals("40001") || state.equals("40P01"));
    }

    /** Whether an error of the queue's own functions needs an operator. PB009 only means that a lease has expired. */
    static boolean isPermanent(Throwable error) {
        return error instanceof SQLFeatureNotSupportedException || states(error)
            .anyMatch(state -> !state.equals("PB009") && CLASSES_PERMANENT.stream().anyMatch(state::startsWith));
    }

    static Optional<Duration> requestedDelay(Throwable error) {
        return causes(error, RetryLaterException.class).findFirst().map(RetryLaterException::delay);
    }

    /** Returns the text that the queue stores for operators. */
    static String describe(Throwable error) {
        Stream<String> texts = causes(error, Throwable.class).map(Throwable::toString);
        return texts.collect(Collectors.joining("; caused by ")).replace("\0", "\\0");
    }

    private static Stream<String> states(Throwable error) {
        return causes(error, SQLException.class).map(SQLException::getSQLState).filter(Objects::nonNull);
    }

    private static <T> Stream<T> causes(Throwable error, Class<T> type) {
        Stream<Throwable> all = Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(CAUSES_MAX);
        return all.filter(type::isInstance).map(type::cast);
    }
}
