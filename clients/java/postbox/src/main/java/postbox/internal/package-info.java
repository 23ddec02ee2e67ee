/** What the library shares with its Spring Boot starter. This is no API, and may change in any release. */
package postbox.internal;
