package postbox;

/** Tells which optional dependencies the application has. */
final class OptionalClasses {
    static final boolean OPENTELEMETRY = isPresent("io.opentelemetry.api.trace.Span");
    static final boolean PGJDBC = isPresent("org.postgresql.PGConnection");

    private OptionalClasses() {}

    private static boolean isPresent(String name) {
        try {
            Class.forName(name, false, OptionalClasses.class.getClassLoader());
            return true;
        } catch (ClassNotFoundException absent) {
            return false;
        }
    }
}
