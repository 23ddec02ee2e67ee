package postbox;

import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Set;

/** A response in the table {@code request}, in the format of all of postbox's libraries. The body is base64 there. */
record StoredResponse(int status, List<List<String>> headers, byte[] body) {
    static StoredResponse of(BufferedResponse response) {
        List<List<String>> headers = new ArrayList<>();
        response.ownHeaders().forEach((name, values) -> {
            // A session cookie must not be replayed to whoever sends the retry.
            if (!name.equals("set-cookie")) {
                values.forEach(value -> headers.add(List.of(name, value)));
            }
        });
        return new StoredResponse(response.getStatus(), headers, response.body());
    }

    static StoredResponse decode(String json) throws Problem {
        StoredResponse stored;
        try {
            stored = Json.OWN.readValue(json, StoredResponse.class);
        } catch (IOException error) { // its text could quote the response
            stored = null;
        }
        if (stored == null || stored.status() < 200 || stored.headers() == null || stored.body() == null) {
            throw Problem.internal("cannot decode the stored response", null);
        }
        return stored;
    }

    String encode() {
        return Json.writeOwn(this);
    }

    void replay(HttpServletResponse response) throws IOException {
        response.setStatus(status);
        Set<String> seen = new HashSet<>();
        for (List<String> header : headers) {
            if (seen.add(header.get(0).toLowerCase(Locale.ROOT))) {
                response.setHeader(header.get(0), header.get(1));
            } else {
                response.addHeader(header.get(0), header.get(1));
            }
        }
        response.setHeader("Idempotency-Replayed", "true");
        response.getOutputStream().write(body);
    }
}
