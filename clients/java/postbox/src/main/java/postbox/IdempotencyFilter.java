package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.security.MessageDigest;
import java.sql.Connection;
import java.time.Duration;
import java.util.Base64;
import java.util.Objects;
import java.util.Set;
import java.util.function.Function;
import java.util.regex.Pattern;

/**
 * Runs a request with an {@code Idempotency-Key} header once, and gives its retries the stored response. It needs
 * PostgreSQL and {@code postbox migrate requests}. Each {@code with} method returns a copy.
 *
 * <p>The filter begins a transaction, which the servlet gets from {@link #transaction}. After a 2xx or 3xx response, it
 * stores the response and commits. Any other response or an exception rolls back, which frees the key. The client gets
 * nothing before the commit. A replay has the header {@code Idempotency-Replayed: true}, and no {@code Set-Cookie}.
 *
 * <p>GET, HEAD, OPTIONS and TRACE pass through. Asynchronous and multipart requests fail. The filter itself responds:
 *
 * <ul>
 *   <li>400 if the key is missing, or is not 1 to 1,000 ASCII characters
 *   <li>409 if the original request is still in progress
 *   <li>413 if the request body exceeds 2 MiB
 *   <li>422 if the key was used with a different method, path, query or body
 *   <li>500 if the response body exceeds 2 MiB, or an earlier filter has read the request body
 *   <li>503 if the database failed or the outcome of the commit is unknown; retry with the same key
 * </ul>
 */
public final class IdempotencyFilter implements Filter {
    private static final String ATTRIBUTE = IdempotencyFilter.class.getName() + ".transaction";
    private static final Set<String> METHODS_SAFE = Set.of("GET", "HEAD", "OPTIONS", "TRACE");
    /** The length is the limit of the SQL function {@code begin_request}. */
    private static final Pattern KEY = Pattern.compile("[\\t -~]{1,1000}");
    /** Applies to the request and the response, which are both held in memory. */
    private static final int BODY_BYTES_MAX = 2 << 20;
    /** Concurrent requests with one key conflict under SERIALIZABLE. The retry sees the stored response. */
    private static final int CONFLICT_RETRIES_MAX = 10;

    private final Postbox postbox;
    private final Transactions transactions;
    private final String operation;
    private final Function<HttpServletRequest, String> tenant;
    private final Duration patience;

    /** Creates the filter of one operation, such as {@code order.place}. Keys are scoped to the operation. */
    public IdempotencyFilter(Postbox postbox, Transactions transactions, String operation) {
        this(postbox, transactions, operation, request -> null, Duration.ofSeconds(5));
    }

    private IdempotencyFilter(
            Postbox postbox, Transactions transactions, String operation, Function<HttpServletRequest, String> tenant,
            Duration patience) {
        this.postbox = Objects.requireNonNull(postbox);
        this.transactions = Objects.requireNonNull(transactions);
        this.operation = Objects.requireNonNull(operation);
        this.tenant = Objects.requireNonNull(tenant);
        this.patience = Objects.requireNonNull(patience);
    }

    /**
     * Scopes keys to a tenant or user, so that no client gets another client's response. The function may return null
     * for none. Put this filter after your authentication.
     */
    public IdempotencyFilter withTenant(Function<HttpServletRequest, String> tenantOf) {
        return new IdempotencyFilter(postbox, transactions, operation, tenantOf, patience);
    }

    /** Sets how long a retry waits for the original request before it gets a 409. The default is 5 seconds. */
    public IdempotencyFilter withPatience(Duration timeout) {
        return new IdempotencyFilter(postbox, transactions, operation, tenant, timeout);
    }

    /**
     * Returns the request's transaction, which the filter commits or rolls back.
     *
     * @throws IllegalStateException if the request is not running under this filter
     */
    public static Connection transaction(ServletRequest request) {
        if (request.getAttribute(ATTRIBUTE) instanceof Connection tx) {
            return tx;
        }
        throw new IllegalStateException("the request has no transaction; hint: map an IdempotencyFilter to its path");
    }

    @Override
    public void doFilter(ServletRequest servletRequest, ServletResponse servletResponse, FilterChain chain)
            throws IOException, ServletException {
        HttpServletRequest request = (HttpServletRequest) servletRequest;
        HttpServletResponse response = (HttpServletResponse) servletResponse;
        // A forward, or a second filter on the same path, stays in the first transaction.
        if (METHODS_SAFE.contains(request.getMethod()) || request.getAttribute(ATTRIBUTE) != null) {
            chain.doFilter(request, response);
            return;
        }
        BufferedResponse buffer = new BufferedResponse(response);
        try {
            String key = request.getHeader("Idempotency-Key");
            if (key == null || !KEY.matcher(key).matches()) {
                throw Problem.noKey();
            }
            byte[] body = readBody(request);
            String scope = Objects.requireNonNullElse(tenant.apply(request), "");
            Receipt receipt = new Receipt(postbox, operation, scope, key, hash(request, body));
            String stored = runOnce(receipt, new BufferedRequest(request, body), buffer, chain);
            if (stored != null) {
                StoredResponse.decode(stored).replay(buffer);
            }
        } catch (Problem problem) {
            buffer.reset();
            problem.write(buffer);
        }
        buffer.send();
    }

    /** Returns the stored response of a completed request, or null after the servlet has written to the buffer. */
    private String runOnce(Receipt receipt, BufferedRequest request, BufferedResponse buffer, FilterChain chain)
            throws IOException, ServletException, Problem {
        for (int retries = 0; ; retries++) {
            try {
                return transactions.run(tx -> {
                    String stored = receipt.begin(tx, patience);
                    if (stored == null) {
                        serve(tx, request, buffer, chain);
                        receipt.finish(tx, StoredResponse.of(buffer).encode());
                    }
                    return stored;
                });
            } catch (Declined declined) {
                declined.rethrow(buffer);
                return null;
            } catch (Problem problem) {
                throw problem;
            } catch (Exception error) {
                if (receipt.isClaimed() || !Failures.isConflict(error) || retries == CONFLICT_RETRIES_MAX) {
                    throw Problem.unavailable(error);
                }
            }
        }
    }

    private static void serve(Connection tx, BufferedRequest request, BufferedResponse buffer, FilterChain chain)
            throws Declined, Problem {
        request.setAttribute(ATTRIBUTE, tx);
        try {
            chain.doFilter(request, buffer);
        } catch (IOException | ServletException | RuntimeException | Error error) {
            throw new Declined(error);
        } finally {
            request.removeAttribute(ATTRIBUTE);
        }
        if (buffer.getStatus() < 200 || buffer.getStatus() >= 400) {
            throw new Declined(null);
        }
        if (buffer.body().length > BODY_BYTES_MAX) {
            throw Problem.internal("the response body exceeds " + BODY_BYTES_MAX + " bytes", null);
        }
    }

    private static byte[] readBody(HttpServletRequest request) throws IOException, Problem {
        byte[] body = request.getInputStream().readNBytes(BODY_BYTES_MAX + 1);
        if (body.length > BODY_BYTES_MAX) {
            throw Problem.tooLarge();
        }
        // Without the body, different requests would have the same hash.
        if (body.length < request.getContentLengthLong()) {
            throw Problem.internal("an earlier filter has read the request body; hint: put it after this one", null);
        }
        return body;
    }

    /** All of postbox's libraries compute the same hash. */
    private static String hash(HttpServletRequest request, byte[] body) {
        String query = request.getQueryString() == null ? "" : "?" + request.getQueryString();
        MessageDigest digest = EventIds.sha256();
        digest.update((request.getMethod() + " " + request.getRequestURI() + query + "\n").getBytes(UTF_8));
        return Base64.getEncoder().encodeToString(digest.digest(body));
    }

    /** Rolls back because the servlet has responded with an error status, or has thrown the cause. */
    private static final class Declined extends Exception {
        private static final long serialVersionUID = 1L;

        Declined(Throwable cause) {
            super(null, cause, true, false);
        }

        void rethrow(BufferedResponse buffer) throws IOException, ServletException {
            Throwable cause = getCause();
            if (cause == null) {
                return;
            }
            buffer.reset(); // the container's error page must not have the headers of a success
            if (cause instanceof IOException error) {
                throw error;
            } else if (cause instanceof ServletException error) {
                throw error;
            } else if (cause instanceof RuntimeException error) {
                throw error;
            }
            throw (Error) cause;
        }
    }
}
