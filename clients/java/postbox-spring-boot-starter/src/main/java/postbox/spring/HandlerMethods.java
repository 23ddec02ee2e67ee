package postbox.spring;

import io.micrometer.observation.ObservationRegistry;
import java.lang.annotation.Annotation;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.scope.ScopedProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.Async;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.util.Assert;
import org.springframework.util.ReflectionUtils;
import postbox.Handlers;
import postbox.Middleware;

/** Finds and checks the handler methods of all beans when the application starts. */
final class HandlerMethods implements SmartInitializingSingleton {
    private static final List<Class<? extends Annotation>> ANNOTATIONS =
        List.of(PostboxHandler.class, PostboxBatchHandler.class);

    private final ConfigurableListableBeanFactory beans;
    private final Environment environment;
    private final Map<String, Handlers> byConsumer = new TreeMap<>();
    private final Map<String, Integer> isolations = new TreeMap<>();
    /** The value is empty if the consumer's annotations set no order. */
    private final Map<String, String> orders = new TreeMap<>();
    private final Set<String> listConsumers = new TreeSet<>();
    private final SpringTransactions transactions;
    private final TransactionalMethods transactional;

    HandlerMethods(ConfigurableListableBeanFactory beans, Environment environment, SpringTransactions transactions) {
        this.beans = beans;
        this.environment = environment;
        this.transactions = transactions;
        transactional = new TransactionalMethods(beans);
    }

    Set<String> consumers() {
        return byConsumer.keySet();
    }

    /** Throws an {@link IllegalArgumentException} if the consumer has no handler. */
    Handlers handlers(String consumer) {
        Assert.isTrue(byConsumer.containsKey(consumer),
            () -> "no @PostboxHandler names the consumer " + consumer + "; hint: use one of " + consumers());
        return byConsumer.get(consumer);
    }

    boolean takesList(String consumer) {
        return listConsumers.contains(consumer);
    }

    /** Returns the transactions at the isolation level that the consumer's handlers ask for. */
    SpringTransactions transactions(String consumer) {
        int level = isolations.getOrDefault(consumer, TransactionDefinition.ISOLATION_DEFAULT);
        return transactions.forWorker(level);
    }

    /** Returns the order that the consumer's annotations set. */
    Optional<String> order(String consumer) {
        return Optional.ofNullable(orders.get(consumer)).filter(order -> !order.isEmpty());
    }

    @Override
    public void afterSingletonsInstantiated() {
        for (String name : beans.getBeanNamesForType(Object.class)) {
            if (ScopedProxyUtils.isScopedTarget(name)) {
                continue; // its proxy is a bean too
            }
            Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
            if (type != null && AnnotationUtils.isCandidateClass(type, ANNOTATIONS)) {
                registerAll(name, type);
            }
        }

        beans.getBeanProvider(ObservationRegistry.class).ifUnique(registry -> use(new ObservationMiddleware(registry)));
        beans.getBeanProvider(Middleware.class).orderedStream().forEach(this::use);
    }

    private void use(Middleware middleware) {
        byConsumer.replaceAll((consumer, handlers) -> {
            try {
                return handlers.use(middleware);
            } catch (IllegalArgumentException error) {
                throw new IllegalStateException("invalid consumer " + consumer + ": " + error.getMessage(), error);
            }
        });
    }

    private void registerAll(String beanName, Class<?> type) {
        MethodIntrospector.MetadataLookup<HandlerDeclaration> lookup = HandlerDeclaration::find;
        Map<Method, HandlerDeclaration> methods = MethodIntrospector.selectMethods(type, lookup);

        PostboxConsumer ofClass = AnnotatedElementUtils.findMergedAnnotation(type, PostboxConsumer.class);
        Assert.state(ofClass == null || !methods.isEmpty(),
            () -> "the @PostboxConsumer " + type.getName() + " has no handler; hint: add @PostboxHandler to a method");

        methods.forEach((method, declared) -> {
            try {
                String consumer = resolveConsumer(ofClass, declared);
                registerOrder(consumer, ofClass, declared);
                register(consumer, beans.getBean(beanName), method, declared);
            } catch (IllegalArgumentException error) {
                throw new IllegalStateException("invalid handler " + method + ": " + error.getMessage(), error);
            }
        });
    }

    /** Returns the name of a handler's consumer. The class's annotation may be null. */
    private String resolveConsumer(PostboxConsumer ofClass, HandlerDeclaration declared) {
        boolean hasAnnotation = ofClass != null;
        String written = hasAnnotation ? ofClass.value() : declared.consumer();
        Assert.isTrue(!written.isEmpty(), "it has no consumer; hint: add @PostboxConsumer(\"NAME\") to its class");
        Assert.isTrue(!hasAnnotation || declared.consumer().isEmpty(),
            "its class's @PostboxConsumer already names the consumer; hint: remove `consumer` from the method");

        return environment.resolveRequiredPlaceholders(written);
    }

    /** All handlers must agree, so that none loses an order that its author relies on. */
    private void registerOrder(String consumer, PostboxConsumer ofClass, HandlerDeclaration declared) {
        Assert.isTrue(ofClass == null || declared.order().isEmpty(),
            "the order applies to the whole consumer; hint: move `order` to its class's @PostboxConsumer");

        String order = environment.resolveRequiredPlaceholders(ofClass == null ? declared.order() : ofClass.order());
        String shared = orders.computeIfAbsent(consumer, _ -> order);
        Assert.isTrue(order.equals(shared), "another handler of " + consumer + " has a different order; "
            + "hint: set the same `order` wherever an annotation names that consumer");
    }

    private void register(String consumer, Object bean, Method method, HandlerDeclaration declared) {
        Class<?> type = AopProxyUtils.ultimateTargetClass(bean);

        checkSynchronous(type, method);
        if (!declared.withoutTransaction()) {
            checkJoinsTransaction(consumer, type, method);
        }

        Method target = AopUtils.selectInvocableMethod(method, bean.getClass());
        ReflectionUtils.makeAccessible(target);

        Handlers handlers = byConsumer.getOrDefault(consumer, Handlers.create());
        byConsumer.put(consumer, declared.addTo(handlers, type, method, arguments -> invoke(target, bean, arguments)));
        if (declared instanceof HandlerDeclaration.Batch) {
            listConsumers.add(consumer);
        }
    }

    private static void checkSynchronous(Class<?> type, Method method) {
        boolean isAsync = AnnotatedElementUtils.hasAnnotation(method, Async.class)
            || AnnotatedElementUtils.hasAnnotation(type, Async.class);
        Assert.isTrue(method.getReturnType() == void.class && !isAsync,
            "it must return void and not be @Async, because the event counts as applied when it returns");
    }

    /** Otherwise the handler's writes would commit apart from the record of the event. */
    private void checkJoinsTransaction(String consumer, Class<?> type, Method method) {
        TransactionAttribute own = transactional.settings(method, type);
        if (own == null) {
            return;
        }
        Assert.isTrue(TransactionalMethods.joins(own),
            "its @Transactional does not join the worker's transaction; hint: remove the propagation");

        Assert.isTrue(transactional.sharesManager(own, type, transactions),
            "its @Transactional uses another manager than the worker, so a retry can repeat its writes; "
            + "hint: set `withoutTransaction = true` if they are idempotent, or keep the queue in that manager's "
            + "database and define a PostboxTemplate bean with that manager");

        int level = own.getIsolationLevel();
        if (level != TransactionDefinition.ISOLATION_DEFAULT) {
            int shared = isolations.computeIfAbsent(consumer, _ -> level);
            Assert.isTrue(level == shared,
                "another handler of " + consumer + " asks for a different isolation level; hint: use the same one");
        }
    }

    private static void invoke(Method method, Object bean, Object... arguments) throws Exception {
        try {
            method.invoke(bean, arguments);
        } catch (InvocationTargetException error) {
            ReflectionUtils.rethrowException(error.getCause());
        }
    }
}
