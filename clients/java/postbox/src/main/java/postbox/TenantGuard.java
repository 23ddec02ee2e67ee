package postbox;

import jakarta.servlet.DispatcherType;
import jakarta.servlet.http.HttpServletRequest;
import java.util.Objects;
import java.util.function.Function;

/** Finds a request's tenant, and refuses an order of filters in which a replay would skip the authentication. */
final class TenantGuard {
    private static final String SPRING_SECURITY = "org.springframework.security.web.";
    /** Spring Security sets these attributes while a request is inside its chain, and behind its authorization. */
    private static final String IN_CHAIN = SPRING_SECURITY + "FilterChainProxy.APPLIED";
    private static final String AUTHORIZED = SPRING_SECURITY + "access.intercept.AuthorizationFilter.APPLIED";

    private final Function<HttpServletRequest, String> tenantOf;
    private final String tenant;
    private volatile boolean isAuthenticatedLate;

    TenantGuard(HttpServletRequest request, Function<HttpServletRequest, String> tenantOf) throws Problem {
        var security = request.getServletContext().getFilterRegistration("springSecurityFilterChain");
        boolean isSecured = security != null && security.getUrlPatternMappings().contains("/*");
        if (isSecured && request.getAttribute(IN_CHAIN) == null) {
            throw tooEarly();
        }

        this.tenantOf = tenantOf;
        tenant = tenantOf.apply(request);

        if (tenant == null && request.getHeader("Authorization") != null && request.getUserPrincipal() == null) {
            throw Problem.internal("the request has credentials, but neither a user nor a tenant; hint: put the filter "
                + "after your authentication, or return \"\" from withTenant if all clients share their keys", null);
        }
    }

    String tenant() {
        return Objects.requireNonNullElse(tenant, "");
    }

    /** Takes the name of an attribute that a later filter sets. A forward passes Spring Security a second time. */
    void observeAttribute(HttpServletRequest request, String name) {
        if ((IN_CHAIN.equals(name) || AUTHORIZED.equals(name)) && request.getAttribute(name) == null
                && request.getDispatcherType() == DispatcherType.REQUEST) {
            isAuthenticatedLate = true;
        }
    }

    /** Takes the request as later filters have left or wrapped it. */
    void observe(HttpServletRequest request) {
        if (tenant().isEmpty() && !Objects.requireNonNullElse(tenantOf.apply(request), "").isEmpty()) {
            isAuthenticatedLate = true;
        }
    }

    /** Call this before storing the response. */
    void check() throws Problem {
        if (isAuthenticatedLate) {
            throw tooEarly();
        }
    }

    private static Problem tooEarly() {
        return Problem.internal("the filter runs before the authentication, so it would replay a response to any "
            + "client; hint: put it after your authentication and authorization filters", null);
    }
}
