package manual;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.stereotype.Service;

@Service
class MailService {
    final Map<String, String> sent = new ConcurrentHashMap<>();
    volatile boolean isOverQuota;

    boolean isOverQuota() {
        return isOverQuota;
    }

    void send(String text, String idempotencyKey) {
        sent.put(idempotencyKey, text);
    }
}
