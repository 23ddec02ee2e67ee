package postbox.spring;

import java.util.List;
import java.util.stream.Stream;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertySource;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.context.properties.source.IterableConfigurationPropertySource;
import org.springframework.boot.context.properties.source.UnboundElementsSourceFilter;
import org.springframework.core.env.Environment;

/**
 * Fails the start if the application sets an unknown property under {@code postbox}, because Spring would ignore it.
 * As a post-processor, this class also runs under lazy initialization.
 */
record UnknownProperties(Environment environment) implements BeanFactoryPostProcessor {
    private static final ConfigurationPropertyName PREFIX = ConfigurationPropertyName.of("postbox");
    private static final List<ConfigurationPropertyName> KNOWN = Stream.of(
            "schema", "payload-bytes-max", "worker.enabled", "worker.retry", "worker.rate", "worker.order",
            "worker.concurrency", "worker.batch", "worker.poll-interval", "worker.listen", "worker.own-session",
            "worker.name", "worker.timeout", "worker.statement-timeout", "worker.warn-after", "worker.shutdown-timeout")
        .map(name -> ConfigurationPropertyName.of("postbox." + name))
        .toList();

    @Override
    public void postProcessBeanFactory(ConfigurableListableBeanFactory beans) {
        // The filter leaves out the system's properties and variables, which may belong to the relay.
        UnboundElementsSourceFilter isChecked = new UnboundElementsSourceFilter();

        for (ConfigurationPropertySource source : ConfigurationPropertySources.get(environment)) {
            if (source instanceof IterableConfigurationPropertySource names && isChecked.apply(source)) {
                names.stream().filter(PREFIX::isAncestorOf).forEach(UnknownProperties::requireKnown);
            }
        }
    }

    private static void requireKnown(ConfigurationPropertyName name) {
        if (KNOWN.stream().noneMatch(known -> known.equals(name) || known.isAncestorOf(name))) {
            throw new IllegalStateException("the property " + name + " is unknown; hint: use one of " + KNOWN);
        }
    }
}
