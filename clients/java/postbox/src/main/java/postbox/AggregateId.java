package postbox;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Marks the record component, or the method without parameters, that gives the aggregate id of an {@link EventType}.
 * The id is the value's {@code toString()}. Publishing needs exactly one, and handling needs none.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface AggregateId {}
