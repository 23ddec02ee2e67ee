/**
 * Publishes and applies postbox events in JDBC transactions. Start with {@link postbox.Postbox}.
 *
 * <p>An argument must not be null, and a result is never null, unless its doc comment says so.
 */
package postbox;
