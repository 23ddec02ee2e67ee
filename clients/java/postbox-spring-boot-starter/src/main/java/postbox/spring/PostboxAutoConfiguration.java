package postbox.spring;

import org.springframework.aop.Advisor;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.transaction.PlatformTransactionManager;
import postbox.Postbox;
import postbox.Transactions;

/**
 * Provides the beans {@link Postbox}, {@link PostboxTemplate}, {@link PostboxTestTemplate}, {@link PostboxWorkers} and
 * {@link Transactions}, runs the {@link PostboxHandler} methods, and writes each {@link PostboxEvent}. All of them use
 * the transaction manager of the primary template.
 */
@AutoConfiguration
public final class PostboxAutoConfiguration {
    PostboxAutoConfiguration() {}

    /** Binds single properties, because binding the prefix would fail on an environment variable named POSTBOX. */
    @Bean
    @ConditionalOnMissingBean
    Postbox postboxCore(Environment environment, BeanFactory beans) {
        Binder settings = Binder.get(environment);
        Postbox postbox = Postbox.create();
        postbox = settings.bind("postbox.schema", String.class).map(postbox::withSchema).orElse(postbox);
        postbox = settings.bind("postbox.payload-bytes-max", Integer.class)
            .map(postbox::withPayloadBytesMax).orElse(postbox);
        return ApplicationMapper.applyTo(postbox, beans);
    }

    @Bean
    @ConditionalOnMissingBean
    PostboxTemplate postboxTemplate(Postbox postbox, PlatformTransactionManager manager) {
        return new PostboxTemplate(postbox, manager);
    }

    @Bean
    @ConditionalOnMissingBean
    Transactions postboxTransactions(PostboxTemplate template) {
        return template.transactions;
    }

    @Bean
    PostboxTestTemplate postboxTestTemplate(PostboxTemplate template, HandlerMethods methods, Environment environment) {
        return new PostboxTestTemplate(template, methods, environment);
    }

    @Bean
    HandlerMethods postboxHandlerMethods(
            ConfigurableListableBeanFactory beans, Environment environment, PostboxTemplate template) {
        return new HandlerMethods(beans, environment, template.transactions);
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor postboxJoinedSettings(ConfigurableListableBeanFactory beans) {
        return JoinedSettings.advisor(new TransactionalMethods(beans));
    }

    /** A child context needs none, because its events also reach the parent. */
    @Bean
    @ConditionalOnMissingBean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static EventHooks postboxEventHooks(ConfigurableApplicationContext context) {
        return new EventHooks(context);
    }

    @Bean
    PostboxWorkers postboxWorkerFactory(PostboxTemplate template, HandlerMethods methods, Environment environment) {
        return new PostboxWorkers(template.postbox, methods, environment);
    }

    @Bean
    @ConditionalOnProperty(name = "postbox.worker.enabled", matchIfMissing = true)
    Workers postboxWorkers(PostboxWorkers factory, ApplicationContext context) {
        return new Workers(factory, context);
    }
}
