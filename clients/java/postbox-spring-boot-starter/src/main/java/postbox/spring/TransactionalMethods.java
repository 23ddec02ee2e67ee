package postbox.spring;

import java.lang.reflect.Method;
import java.util.List;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.NoSuchBeanDefinitionException;
import org.springframework.beans.factory.annotation.BeanFactoryAnnotationUtils;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.annotation.AnnotationUtils;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.annotation.TransactionManagementConfigurer;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.util.StringUtils;

/** Reads {@code @Transactional} as Spring's interceptor does. */
final class TransactionalMethods {
    private static final List<Integer> PROPAGATIONS_JOINING = List.of(
        TransactionDefinition.PROPAGATION_REQUIRED, TransactionDefinition.PROPAGATION_SUPPORTS,
        TransactionDefinition.PROPAGATION_MANDATORY, TransactionDefinition.PROPAGATION_NESTED);

    private final AnnotationTransactionAttributeSource annotations = new AnnotationTransactionAttributeSource(false);
    private final BeanFactory beans;

    TransactionalMethods(ConfigurableListableBeanFactory beans) {
        this.beans = beans;
        annotations.setEmbeddedValueResolver(beans::resolveEmbeddedValue);
    }

    /** Returns null if the method is not transactional. */
    TransactionAttribute settings(Method method, Class<?> type) {
        return annotations.getTransactionAttribute(method, type);
    }

    static boolean joins(TransactionAttribute settings) {
        return PROPAGATIONS_JOINING.contains(settings.getPropagationBehavior());
    }

    /** Whether the method's manager sees these transactions. Two JDBC managers share those of one data source. */
    boolean sharesManager(TransactionAttribute settings, Class<?> type, SpringTransactions transactions) {
        TransactionManager manager = manager(settings, type);
        if (manager instanceof DataSourceTransactionManager jdbc
                && transactions.manager() instanceof DataSourceTransactionManager) {
            return jdbc.getDataSource() == transactions.dataSource();
        }
        return manager == transactions.manager();
    }

    private TransactionManager manager(TransactionAttribute settings, Class<?> type) {
        if (StringUtils.hasText(settings.getQualifier())) {
            return named(settings.getQualifier());
        }

        Qualifier ofClass = AnnotationUtils.getAnnotation(type, Qualifier.class);
        try {
            return ofClass == null ? defaultManager() : named(ofClass.value());
        } catch (NoSuchBeanDefinitionException unrelated) { // a class's qualifier need not name a manager
            return defaultManager();
        }
    }

    private TransactionManager named(String qualifier) {
        return BeanFactoryAnnotationUtils.qualifiedBeanOfType(beans, TransactionManager.class, qualifier);
    }

    private TransactionManager defaultManager() {
        var configurer = beans.getBeanProvider(TransactionManagementConfigurer.class).getIfUnique();
        return configurer == null
            ? beans.getBean(TransactionManager.class)
            : configurer.annotationDrivenTransactionManager();
    }
}
