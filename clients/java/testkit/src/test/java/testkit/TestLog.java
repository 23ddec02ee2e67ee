package testkit;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.SimpleFormatter;

/** Collects what the library logs while it is open. */
public final class TestLog extends java.util.logging.Handler implements AutoCloseable {
    public final List<String> lines = new CopyOnWriteArrayList<>();
    public final List<LogRecord> records = new CopyOnWriteArrayList<>();
    private final Logger logger = Logger.getLogger("postbox");

    public TestLog() {
        logger.setLevel(java.util.logging.Level.WARNING);
        logger.addHandler(this);
    }

    /** Returns what an error tracker would get: the exception of each line at the error level. */
    public List<Throwable> errors() {
        return records.stream()
            .filter(line -> line.getLevel() == java.util.logging.Level.SEVERE)
            .map(LogRecord::getThrown)
            .toList();
    }

    @Override
    public void publish(LogRecord line) {
        new SimpleFormatter().format(line); // prints the exception, as a real handler does
        records.add(line);
        lines.add(line.getMessage());
    }

    @Override
    public void flush() {}

    @Override
    public void close() {
        logger.removeHandler(this);
    }
}
