import com.standardwebhooks.exceptions.WebhookVerificationException;
import com.sun.net.httpserver.*;
import java.net.InetSocketAddress;
import java.util.*;
import java.util.concurrent.Executors;

final class Webhook {
    /** Gives the effect each event that the relay sends as a signed request, to a port of their own. What fails comes again. */
    static void consume(Orders.Effect effect) {
        try {
            var signature = new com.standardwebhooks.Webhook(Orders.ENV.get("WEBHOOK_SECRET"));
            var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(Orders.ENV.getOrDefault("EVENTS_PORT", "8081"))), 0);
            server.createContext("/", request -> request.sendResponseHeaders(status(request, signature, effect), -1));
            server.setExecutor(Executors.newFixedThreadPool(16));
            server.start();
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1); // events that nobody takes would pile up unseen
        }
    }

    private static int status(HttpExchange request, com.standardwebhooks.Webhook signature, Orders.Effect effect) {
        Map<String, String> headers = new HashMap<>();
        Map<String, List<String>> signed = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        signed.putAll(request.getRequestHeaders());
        signed.forEach((name, values) -> headers.put(name.toLowerCase().replace('-', '_'), values.get(0)));
        try {
            var payload = new String(request.getRequestBody().readAllBytes(), "UTF-8");
            signature.verify(payload, signed);
            headers.put("event_id", signed.get("webhook-id").get(0)); // the one that was signed
            effect.of(headers, payload);
            return 204; // committed: the relay need not send it again
        } catch (WebhookVerificationException error) {
            return 401;
        } catch (Exception error) {
            System.err.println("it will come again: " + error);
            return 503;
        }
    }
}
