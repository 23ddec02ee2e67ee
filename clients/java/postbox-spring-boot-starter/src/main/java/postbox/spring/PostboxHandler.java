package postbox.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Marks a bean's method as the handler of one event type and schema version. The class's {@link PostboxConsumer}
 * names the consumer.
 *
 * <pre>
 * &#64;PostboxHandler
 * public void bill(OrderPlaced order) {
 *     invoices.save(new Invoice(order.id(), order.total()));
 * }
 * </pre>
 *
 * <p>The method returns {@code void}. It takes a {@link postbox.EventType} record, and optionally a
 * {@link postbox.Message} after it. With {@link #type} or {@link #fallback}, it takes only a {@code Message}.
 *
 * <p>The method runs in a Spring transaction that also records the event as applied. Any exception, checked or not,
 * rolls back and uses an attempt, unless it is a {@link postbox.RetryLaterException} or a
 * {@link postbox.PauseConsumerException}.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface PostboxHandler {
    /** The consumer's name, for a class without {@link PostboxConsumer}. It may contain property placeholders. */
    String consumer() default "";

    /** The {@linkplain PostboxConsumer#order order} of the consumer that {@link #consumer} names. */
    String order() default "";

    /** The event type of a handler that takes any payload. */
    String type() default "";

    /** The schema version that goes with {@link #type}. */
    int version() default 1;

    /** Whether the method takes the event types that have no handler. If it returns, the event counts as applied. */
    boolean fallback() default false;

    /**
     * Whether the method runs without a transaction or a connection, for mail and other external calls. It then runs at
     * least once, so use {@link postbox.Message#eventId} as the call's idempotency key.
     */
    boolean withoutTransaction() default false;
}
