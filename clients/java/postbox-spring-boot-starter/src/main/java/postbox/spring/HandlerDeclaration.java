package postbox.spring;

import java.lang.reflect.Method;
import java.util.List;
import org.springframework.core.ResolvableType;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.Assert;
import postbox.BatchTypes;
import postbox.Handler;
import postbox.Handlers;
import postbox.Message;
import postbox.MessageHandler;
import postbox.Received;

/** A handler's annotation. It checks the method's parameters, and turns the method into one of {@link Handlers}. */
sealed interface HandlerDeclaration {
    /** Returns null if the method is no handler. */
    static HandlerDeclaration find(Method method) {
        PostboxHandler single = AnnotatedElementUtils.findMergedAnnotation(method, PostboxHandler.class);
        PostboxBatchHandler batch = AnnotatedElementUtils.findMergedAnnotation(method, PostboxBatchHandler.class);
        Assert.state(single == null || batch == null, () -> "invalid handler " + method
            + ": it has both @PostboxHandler and @PostboxBatchHandler; hint: remove one of them");

        if (single != null) {
            return new Single(single.consumer(), single.order(), single.withoutTransaction(), single);
        }
        return batch == null ? null : new Batch(batch.consumer(), batch.order(), batch.withoutTransaction(), batch);
    }

    String consumer();

    String order();

    boolean withoutTransaction();

    /** Throws an {@link IllegalArgumentException} if the method's parameters do not fit the annotation. */
    Handlers addTo(Handlers handlers, Class<?> beanType, Method method, Invoker invoker);

    /** Calls the method on its bean. */
    @FunctionalInterface
    interface Invoker {
        void invoke(Object... arguments) throws Exception;
    }

    record Single(String consumer, String order, boolean withoutTransaction, PostboxHandler declared)
            implements HandlerDeclaration {
        @Override
        public Handlers addTo(Handlers handlers, Class<?> beanType, Method method, Invoker invoker) {
            List<Class<?>> parameters = List.of(method.getParameterTypes());
            Assert.isTrue(!parameters.contains(List.class), "it takes a list; hint: use @PostboxBatchHandler");

            if (declared.fallback() || !declared.type().isEmpty()) {
                Assert.isTrue(parameters.equals(List.of(Message.class)), "it must take only a Message");
                Assert.isTrue(!declared.fallback() || declared.type().isEmpty(), "a fallback cannot have a type");
                return addUntyped(handlers, invoker::invoke);
            }

            boolean takesMessage = parameters.size() == 2 && parameters.get(1) == Message.class;
            Assert.isTrue(declared.version() == 1, "the record's @EventType sets the version");
            Assert.isTrue(takesMessage || parameters.size() == 1,
                "it must take an @EventType record, and optionally a Message");

            Handler.WithoutTransaction<Object> call = takesMessage
                ? (event, message) -> invoker.invoke(event, message)
                : (event, _) -> invoker.invoke(event);
            return withoutTransaction
                ? handlers.onWithoutTransaction(parameters.getFirst(), call)
                : handlers.on(parameters.getFirst(), (_, event, message) -> call.handle(event, message));
        }

        private Handlers addUntyped(Handlers handlers, MessageHandler.WithoutTransaction call) {
            if (withoutTransaction) {
                return declared.fallback()
                    ? handlers.fallbackWithoutTransaction(call)
                    : handlers.onWithoutTransaction(declared.type(), declared.version(), call);
            }

            MessageHandler bound = (_, message) -> call.handle(message);
            return declared.fallback()
                ? handlers.fallback(bound)
                : handlers.on(declared.type(), declared.version(), bound);
        }
    }

    record Batch(String consumer, String order, boolean withoutTransaction, PostboxBatchHandler declared)
            implements HandlerDeclaration {
        private static final String SIGNATURE =
            "it must take only a List<Received<T>>; hint: write, for example, `List<Received<OrderPlaced>> orders`";

        @Override
        public Handlers addTo(Handlers handlers, Class<?> beanType, Method method, Invoker invoker) {
            BatchTypes<Object> types = types(eventClass(beanType, method));
            return withoutTransaction
                ? handlers.onBatchWithoutTransaction(types, events -> invoker.invoke(events))
                : handlers.onBatch(types, (_, events) -> invoker.invoke(events));
        }

        /** Returns the {@code T} of the parameter's type, which a generic superclass may leave to the bean. */
        private static Class<?> eventClass(Class<?> beanType, Method method) {
            Assert.isTrue(List.of(method.getParameterTypes()).equals(List.of(List.class)), SIGNATURE);

            ResolvableType element = ResolvableType.forMethodParameter(method, 0, beanType).getGeneric(0);
            Assert.isTrue(element.toClass() == Received.class, SIGNATURE);
            return element.getGeneric(0).toClass();
        }

        /** The compiler cannot check that the annotation's events fit the list, so this method does. */
        private BatchTypes<Object> types(Class<?> eventClass) {
            boolean hasTypes = declared.types().length > 0;
            Assert.isTrue(hasTypes || declared.version() == 1,
                "`version` applies only to `types`; hint: set the version in the record's @EventType");

            if (!hasTypes && declared.events().length == 0) {
                Assert.isTrue(!eventClass.isAssignableFrom(Message.class),
                    "it names no event type; hint: set `events` or `types` in its annotation");
                return BatchTypes.of(eventClass);
            }

            for (Class<?> event : declared.events()) {
                requireFits(event, eventClass);
            }

            BatchTypes<Object> types = BatchTypes.of(declared.events());
            for (String type : declared.types()) {
                requireFits(Message.class, eventClass);
                types = types.and(type, declared.version());
            }
            return types;
        }

        private static void requireFits(Class<?> event, Class<?> eventClass) {
            Assert.isTrue(eventClass.isAssignableFrom(event), "its list of Received<" + eventClass.getSimpleName()
                + "> cannot hold the class " + event.getSimpleName() + "; hint: use a common supertype, or Object");
        }
    }
}
