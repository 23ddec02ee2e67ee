package conformance;

import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.slf4j.MDC;
import postbox.Event;
import postbox.Message;
import postbox.PauseConsumerException;
import postbox.PermanentException;
import postbox.RetryLaterException;

/** The handler of {@code script}, which runs the commands in its payload. */
record Script(Session session) {
    /** The handler of {@code call}, whose commands need no session. */
    static void call(Message message) throws SQLException, InterruptedException {
        System.err.println("call " + message.eventId() + ";");
        new Script(null).handle(message);
    }

    void handle(Message message) throws SQLException, InterruptedException {
        for (String command : message.json(String[].class)) {
            if (command.equals("first") && message.attempts() > 0) {
                return;
            }

            String[] words = command.split(" ", 2);
            run(message, words[0], words[words.length - 1]);
        }
    }

    private void run(Message message, String verb, String sql) throws SQLException, InterruptedException {
        switch (verb) {
            case "sql" -> session.sql(sql);
            case "swallow" -> swallow(sql);
            case "commit" -> session.connection().commit();
            case "rollback" -> session.connection().rollback();
            case "nest" -> session.nest(sql, true);
            case "undo" -> session.nest(sql, false);
            case "serializable" -> session.serializable(sql);
            case "late" -> leaveRunning(session.connection(), sql);
            case "hang" -> new Semaphore(0).acquireUninterruptibly();
            case "wait" -> awaitCancellation();
            case "until" -> awaitFile(Path.of(sql));
            case "fail" -> throw new IllegalStateException("it failed");
            case "permanent" -> throw new PermanentException("it failed");
            case "later" -> throw new RetryLaterException(Duration.ofSeconds(Long.parseLong(sql)), "not yet");
            case "pause" -> throw new PauseConsumerException(Duration.ofSeconds(Long.parseLong(sql)), "it is down");
            case "describe" -> describe(message);
            case "publish" -> forward(session, sql);
            case "elsewhere" -> session.elsewhere(separate -> forward(separate, sql));
            case "exit" -> throw new Error("the handler exits"); // no library can catch System.exit
            case "tenant" -> switchTenant(message, sql);
            case "first" -> { }
            default -> throw new IllegalArgumentException("unknown command " + verb);
        }
    }

    private void describe(Message message) throws SQLException {
        session.insertEffect(message.eventId(), message.publishedAt().toEpochMilli() + " " + message.isBackfill());
    }

    private static void forward(Session session, String aggregateId) throws SQLException {
        long seq = session.nextSeq("script", aggregateId);
        session.publish(Event.of("script", aggregateId, "forwarded").withAggregateSeq(seq));
    }

    private void switchTenant(Message message, String tenant) throws SQLException {
        session.insertEffect(message.eventId(), MDC.get("tenant"));
        MDC.put("tenant", tenant);
    }

    private void swallow(String sql) {
        try {
            session.sql(sql);
        } catch (SQLException | RuntimeException error) {
            System.err.println("swallowed " + error);
        }
    }

    private static void leaveRunning(Connection tx, String sql) {
        CompletableFuture.delayedExecutor(300, TimeUnit.MILLISECONDS).execute(() -> {
            try (Statement statement = tx.createStatement()) {
                statement.execute(sql);
            } catch (SQLException error) {
                System.err.println("swallowed " + error);
            }
            System.err.println("late work ended");
        });
    }

    private static void awaitFile(Path file) throws InterruptedException {
        while (!Files.exists(file)) {
            Thread.sleep(100);
        }
    }

    private static void awaitCancellation() throws InterruptedException {
        try {
            new Semaphore(0).acquire();
        } finally {
            System.err.println("handler cancelled");
        }
    }
}
