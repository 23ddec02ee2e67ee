package postbox;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Declares a record as an event, whose components become the JSON payload.
 *
 * <pre>
 * &#64;EventType(name = "order.placed", aggregate = "order")
 * record OrderPlaced(&#64;AggregateId long id, long total) {}
 * </pre>
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.TYPE)
public @interface EventType {
    /** The event type, such as {@code order.placed}. */
    String name();

    /** The aggregate type, such as {@code order}. */
    String aggregate();

    /** The version of the payload's schema. A handler gets only the events of its own version. */
    int version() default 1;
}
