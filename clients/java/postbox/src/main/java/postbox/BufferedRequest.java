package postbox;

import jakarta.servlet.AsyncContext;
import jakarta.servlet.ReadListener;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletInputStream;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.Part;
import java.io.BufferedReader;
import java.io.ByteArrayInputStream;
import java.io.InputStreamReader;
import java.net.URLDecoder;
import java.nio.charset.Charset;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.Enumeration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.stream.Stream;

/** Gives the servlet the body that the filter has read, and refuses work that would outlive the transaction. */
final class BufferedRequest extends HttpServletRequestWrapper {
    private final byte[] body;
    private final ByteArrayInputStream unread;
    private final boolean isParsed;
    private final TenantGuard tenantGuard;
    private BufferedReader reader;

    BufferedRequest(HttpServletRequest request, ReceivedBody received, TenantGuard tenantGuard) {
        super(request);
        this.tenantGuard = tenantGuard;
        body = received.bytes();
        isParsed = received.isParsed();
        unread = new ByteArrayInputStream(body);
    }

    static IllegalStateException notAsynchronous() {
        return new IllegalStateException("an idempotent request cannot be asynchronous; hint: respond on its thread");
    }

    TenantGuard tenantGuard() {
        return tenantGuard;
    }

    @Override
    public void setAttribute(String name, Object value) {
        tenantGuard.observeAttribute(this, name);
        super.setAttribute(name, value);
    }

    @Override
    public ServletInputStream getInputStream() {
        return new ServletInputStream() {
            @Override
            public int read() {
                return unread.read();
            }

            @Override
            public int read(byte[] buffer, int offset, int length) {
                return unread.read(buffer, offset, length);
            }

            @Override
            public boolean isFinished() {
                return unread.available() == 0;
            }

            @Override
            public boolean isReady() {
                return true;
            }

            @Override
            public void setReadListener(ReadListener listener) {
                throw notAsynchronous();
            }
        };
    }

    @Override
    public BufferedReader getReader() {
        if (reader == null) {
            reader = new BufferedReader(new InputStreamReader(unread, charset()));
        }
        return reader;
    }

    /** The container cannot parse a form whose body the filter has read. */
    @Override
    public Map<String, String[]> getParameterMap() {
        if (isParsed || !ReceivedBody.isForm(this) || body.length == 0) {
            return super.getParameterMap();
        }
        Map<String, String[]> parameters = new LinkedHashMap<>(super.getParameterMap());
        for (String field : new String(body, charset()).split("&")) {
            String[] pair = field.split("=", 2);
            String[] value = {pair.length == 2 ? URLDecoder.decode(pair[1], charset()) : ""};
            parameters.merge(URLDecoder.decode(pair[0], charset()), value,
                (first, next) -> Stream.concat(Arrays.stream(first), Arrays.stream(next)).toArray(String[]::new));
        }
        return Collections.unmodifiableMap(parameters);
    }

    @Override
    public String getParameter(String name) {
        String[] values = getParameterValues(name);
        return values == null ? null : values[0];
    }

    @Override
    public String[] getParameterValues(String name) {
        return getParameterMap().get(name);
    }

    @Override
    public Enumeration<String> getParameterNames() {
        return Collections.enumeration(getParameterMap().keySet());
    }

    @Override
    public Collection<Part> getParts() throws ServletException {
        throw notMultipart();
    }

    @Override
    public Part getPart(String name) throws ServletException {
        throw notMultipart();
    }

    @Override
    public boolean isAsyncSupported() {
        return false;
    }

    @Override
    public AsyncContext startAsync() {
        throw notAsynchronous();
    }

    @Override
    public AsyncContext startAsync(ServletRequest request, ServletResponse response) {
        throw notAsynchronous();
    }

    private static ServletException notMultipart() {
        return new ServletException("an idempotent request cannot be multipart; hint: upload files separately");
    }

    private Charset charset() {
        return ReceivedBody.charset(this);
    }
}
