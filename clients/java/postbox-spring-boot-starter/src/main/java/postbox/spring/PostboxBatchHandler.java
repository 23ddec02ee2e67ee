package postbox.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Marks a bean's method as a handler that takes a list of events. It must be its consumer's only handler. The class's
 * {@link PostboxConsumer} names the consumer.
 *
 * <pre>
 * &#64;PostboxBatchHandler
 * public void bill(List&lt;Received&lt;OrderPlaced&gt;&gt; orders) {
 *     invoices.saveAll(orders.stream().map(Received::event).map(Invoice::of).toList());
 * }
 * </pre>
 *
 * <p>The method returns {@code void}, and takes only a {@code List<Received<T>>}. Without {@link #events} and
 * {@link #types}, {@code T} selects the events: it is a {@link postbox.EventType} record, or a sealed interface that
 * permits such records.
 *
 * <p>The method runs in a Spring transaction, under the rules of {@link postbox.BatchHandler#handle}. The application
 * does not start if it has a {@link postbox.Middleware} bean other than {@link postbox.OpenTelemetryMiddleware}.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface PostboxBatchHandler {
    /** The consumer's name, for a class without {@link PostboxConsumer}. It may contain property placeholders. */
    String consumer() default "";

    /** The {@linkplain PostboxConsumer#order order} of the consumer that {@link #consumer} names. */
    String order() default "";

    /** The {@link postbox.EventType} records that the method takes, of which {@code T} is a common supertype. */
    Class<?>[] events() default {};

    /**
     * The event types that the method takes with any payload. Their {@link postbox.Received#event} is the message, so
     * {@code T} is {@link postbox.Message}, or {@code Object} if there are also {@link #events}.
     */
    String[] types() default {};

    /** The schema version that goes with each of the {@link #types}. */
    int version() default 1;

    /**
     * Whether the method runs without a transaction or a connection. A failure or a crash then repeats the calls for
     * the whole list, so use it only for a bulk call that is idempotent.
     */
    boolean withoutTransaction() default false;
}
