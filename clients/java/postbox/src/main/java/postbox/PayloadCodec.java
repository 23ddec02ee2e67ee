package postbox;

/** Converts payloads with one major version of Jackson. */
interface PayloadCodec {
    /** Writes NaN and infinity without quotes, so that they fail the syntax check. */
    String write(Object value) throws InvalidEventException;

    /** Drops the exceptions of Jackson that quote the payload, because the worker logs and stores the error. */
    <T> T read(byte[] payload, Class<T> type);

    static InvalidEventException unwritable(Object value, String detail, Throwable cause) {
        String problem = "cannot write " + value.getClass().getName() + " as JSON" + detail;
        return new InvalidEventException(problem, "22P02", cause);
    }

    static BadMessageException misfit(Class<?> type, String detail, Throwable cause) {
        return new BadMessageException("the payload does not fit " + type.getName() + detail, cause);
    }
}
