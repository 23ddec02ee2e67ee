package postbox.spring;

import com.fasterxml.jackson.databind.ObjectMapper;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.util.ClassUtils;
import postbox.Jackson3;
import postbox.Postbox;
import tools.jackson.databind.json.JsonMapper;

/** Finds the application's JSON mapper. Spring Boot 3 provides Jackson 2, and Spring Boot 4 provides Jackson 3. */
final class ApplicationMapper {
    private static final boolean HAS_JACKSON_3 =
        ClassUtils.isPresent("tools.jackson.databind.json.JsonMapper", ApplicationMapper.class.getClassLoader());

    private ApplicationMapper() {}

    /** Prefers Jackson 2, so that payloads stay the same while an application migrates and has both. */
    static Postbox applyTo(Postbox postbox, BeanFactory beans) {
        ObjectMapper mapper = beans.getBeanProvider(ObjectMapper.class).getIfUnique();
        if (mapper != null) {
            return postbox.withObjectMapper(mapper);
        }
        return HAS_JACKSON_3 ? Version3.applyTo(postbox, beans) : postbox;
    }

    /** A class of its own, so that the JVM loads it only if Jackson 3 is present. */
    private static final class Version3 {
        static Postbox applyTo(Postbox postbox, BeanFactory beans) {
            JsonMapper mapper = beans.getBeanProvider(JsonMapper.class).getIfUnique();
            return mapper == null ? postbox : Jackson3.withMapper(postbox, mapper);
        }
    }
}
