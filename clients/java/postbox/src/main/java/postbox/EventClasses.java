package postbox;

import java.lang.reflect.Method;
import java.util.Arrays;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;

/** Reads the annotations of typed events. */
final class EventClasses {
    private static final ClassValue<Method> ID_METHODS = new ClassValue<>() {
        @Override
        protected Method computeValue(Class<?> type) {
            List<Method> marked = Arrays.stream(type.getDeclaredMethods())
                .filter(method -> method.isAnnotationPresent(AggregateId.class) && !method.isBridge())
                .toList();
            if (marked.size() != 1 || marked.getFirst().getParameterCount() != 0) {
                throw new IllegalArgumentException(
                    type.getName() + " has no single aggregate id; hint: annotate one component with @AggregateId");
            }
            marked.getFirst().setAccessible(true);
            return marked.getFirst();
        }
    };

    private EventClasses() {}

    static EventType typeOf(Class<?> type) {
        EventType declared = type.getAnnotation(EventType.class);
        if (declared == null) {
            throw new IllegalArgumentException(type.getName() + " is not an event; hint: annotate it with @EventType");
        }
        return declared;
    }

    /** Returns the classes that a sealed type permits, at any depth. Any other class stands for itself. */
    static <T> Set<Class<? extends T>> eventsOf(Class<T> type) {
        if (!type.isSealed() || type.isAnnotationPresent(EventType.class)) {
            return Set.of(type);
        }

        Set<Class<? extends T>> events = new LinkedHashSet<>();
        for (Class<?> permitted : type.getPermittedSubclasses()) {
            events.addAll(eventsOf(permitted.asSubclass(type)));
        }
        return events;
    }

    /** Returns null if the component is null. */
    static String aggregateIdOf(Object event) {
        try {
            Object id = ID_METHODS.get(event.getClass()).invoke(event);
            return id == null ? null : id.toString();
        } catch (ReflectiveOperationException error) {
            throw new IllegalArgumentException("cannot read the aggregate id of " + event.getClass().getName(), error);
        }
    }
}
