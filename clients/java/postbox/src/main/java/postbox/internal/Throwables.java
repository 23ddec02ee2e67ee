package postbox.internal;

import java.io.PrintWriter;
import java.io.Writer;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Reads a handler's exception without trusting its methods, which may throw, return null or lead into a cycle. */
public final class Throwables {
    /** An overridden {@code getCause} can make a new exception each time. */
    private static final int CAUSES_MAX = 20;
    /** The number of causes and suppressed exceptions beyond which a logger gets a summary. */
    private static final int PRINTED_MAX = 1_000;

    private Throwables() {}

    /** Returns the result of an exception's method, or the fallback if that method throws or returns null. */
    public static <T> T read(Supplier<T> method, T fallback) {
        try {
            T result = method.get();
            return result == null ? fallback : result;
        } catch (Throwable broken) { // also an Error, because a message that includes itself overflows the stack
            return fallback;
        }
    }

    /** Returns the exception and then its causes, each of them once. */
    public static List<Throwable> causes(Throwable error) {
        List<Throwable> causes = new ArrayList<>();
        Throwable next = error;
        while (next != null && causes.size() < CAUSES_MAX && !isAmong(next, causes)) {
            causes.add(next);
            next = read(next::getCause, null);
        }
        return causes;
    }

    /** Returns the class and the message of each cause. */
    public static String describe(Throwable error) {
        Stream<String> texts = causes(error).stream()
            .map(cause -> read(cause::toString, cause.getClass().getName() + ", whose message cannot be read"));
        return texts.collect(Collectors.joining("; caused by ")).replace("\0", "\\0");
    }

    /** Returns the stack trace, which is empty if it cannot be read. */
    public static List<StackTraceElement> frames(Throwable error) {
        return read(() -> List.of(error.getStackTrace()), List.of());
    }

    /** Returns the exception itself if a logger or a tracer can print it, or else a summary of it. */
    public static Throwable printable(Throwable error) {
        if (read(() -> isPrintable(error), false)) {
            return error;
        }

        Throwable summary = new Unprintable(describe(error));
        summary.setStackTrace(frames(error).toArray(StackTraceElement[]::new));
        return summary;
    }

    /** Calls the methods that loggers use, and so throws what they would. A cycle exceeds the limit. */
    private static boolean isPrintable(Throwable error) {
        List<Throwable> all = new ArrayList<>(List.of(error));
        for (int index = 0; index < all.size(); index++) {
            Throwable next = all.get(index);
            next.getMessage();
            next.getLocalizedMessage();
            Stream.of(next.getStackTrace()).forEach(Objects::requireNonNull);

            Stream.ofNullable(next.getCause()).forEach(all::add);
            all.addAll(List.of(next.getSuppressed()));
            if (all.size() > PRINTED_MAX) {
                return false;
            }
        }

        error.printStackTrace(new PrintWriter(Writer.nullWriter()));
        return true;
    }

    /** Compares identities, because {@code equals} can be overridden too. */
    private static boolean isAmong(Throwable error, List<Throwable> others) {
        return others.stream().anyMatch(other -> other == error);
    }

    /** Stands in for an exception that cannot be printed. */
    private static final class Unprintable extends Exception {
        private static final long serialVersionUID = 1L;

        private Unprintable(String message) {
            super(message);
        }
    }
}
