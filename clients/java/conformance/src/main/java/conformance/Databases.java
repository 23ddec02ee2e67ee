package conformance;

import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;

/** Opens the URLs of the suite, which are not JDBC's. */
public final class Databases {
    private Databases() {}

    public static HikariDataSource pool(String url, boolean isPooler) {
        HikariDataSource pool = new HikariDataSource();
        pool.setMaximumPoolSize(Integer.parseInt(System.getenv().getOrDefault("POOL_SIZE", "10")));
        // When requests arrive together, HikariCP can open one connection too few. A minimum makes up for that.
        pool.setMinimumIdle(url.startsWith("sqlite:") ? 0 : 5);
        if (url.startsWith("sqlite:")) {
            pool.setJdbcUrl("jdbc:" + url + "?transaction_mode=IMMEDIATE&busy_timeout=60000");
            return pool;
        }
        URI uri = URI.create(url);
        String scheme = uri.getScheme().startsWith("postgres") ? "postgresql" : uri.getScheme();
        String port = uri.getPort() < 0 ? "" : ":" + uri.getPort();
        String options = isPooler ? "?prepareThreshold=0" : "";
        pool.setJdbcUrl("jdbc:" + scheme + "://" + uri.getHost() + port + uri.getRawPath() + options);
        String[] user = uri.getUserInfo().split(":", 2);
        pool.setUsername(user[0]);
        pool.setPassword(user.length == 2 ? user[1] : null);
        return pool;
    }
}
