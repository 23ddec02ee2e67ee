/**
 * Publishes and applies postbox events in Spring's transactions. Start with {@link postbox.spring.PostboxTemplate} and
 * {@link postbox.spring.PostboxHandler}.
 */
package postbox.spring;
