package postbox;

/** A webhook's signature is missing, wrong or too old. Respond with HTTP 401. */
public final class BadSignatureException extends RuntimeException {
    private static final long serialVersionUID = 1L;

    BadSignatureException(String message) {
        super(message);
    }
}
