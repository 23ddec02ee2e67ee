package postbox.internal;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;

/** Warns about what strict mode would refuse, once for each place in the application. */
public final class Doubts {
    private static final System.Logger LOG = System.getLogger("postbox.Postbox");
    private static final Set<String> LOGGED = ConcurrentHashMap.newKeySet();
    /** The classes between the application and this one, and generated proxies. */
    private static final Pattern INFRASTRUCTURE =
        Pattern.compile("^(postbox|java|jdk|com\\.sun|org\\.springframework|org\\.hibernate)\\.|\\$\\$|\\$Proxy");

    private Doubts() {}

    /** Logs each text once, so it must name its place, and nothing that changes between events. */
    public static void warn(String problem) {
        if (LOGGED.add(problem)) {
            LOG.log(Level.WARNING, problem);
        }
    }

    /** Returns the application's innermost method on this thread, with its line. */
    public static String place() {
        return StackWalker.getInstance().walk(frames -> frames
            .filter(frame -> !INFRASTRUCTURE.matcher(frame.getClassName()).find())
            .findFirst()
            .map(Object::toString)
            .orElse("an unknown place"));
    }
}
