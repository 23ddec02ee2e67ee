package postbox.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Runs a bean's {@link PostboxHandler} methods, or its {@link PostboxBatchHandler}, as a {@link postbox.EventConsumer},
 * which needs no property.
 *
 * <pre>
 * &#64;Service
 * &#64;PostboxConsumer("billing")
 * class Billing {
 *     &#64;PostboxHandler
 *     public void bill(OrderPlaced order) {
 *         invoices.save(new Invoice(order.id(), order.total()));
 *     }
 * }
 * </pre>
 *
 * <p>The class must be a bean. Several classes can name the same consumer. The consumer starts and stops with the
 * application. The properties {@code postbox.worker.*} override its defaults.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.TYPE)
public @interface PostboxConsumer {
    /** The consumer's name. It may contain property placeholders. */
    String value();

    /**
     * The consumer's {@linkplain postbox.EventConsumer#order order}, {@code "arrival"} or {@code "none"}. All classes
     * and methods that name the consumer must have the same value.
     */
    String order() default "";
}
