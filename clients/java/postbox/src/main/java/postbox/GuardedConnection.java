package postbox;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;

/** Keeps a handler from ending the transaction, which would separate its writes from the record that they happened. */
record GuardedConnection(Connection connection) implements InvocationHandler {
    static Connection of(Connection connection) {
        Class<?>[] interfaces = {Connection.class};
        ClassLoader loader = GuardedConnection.class.getClassLoader();
        return (Connection) Proxy.newProxyInstance(loader, interfaces, new GuardedConnection(connection));
    }

    static boolean commits(String method, Object[] arguments) {
        return method.equals("commit") || method.equals("setAutoCommit") && (Boolean) arguments[0];
    }

    static SQLException refusal(String method) {
        return new SQLException(
            "cannot call " + method + "(), because postbox ends this transaction; hint: throw to roll back", "2D000");
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
        String name = method.getName();
        if (commits(name, arguments) || name.equals("rollback") && arguments == null) {
            throw refusal(name);
        }

        try {
            return switch (name) {
                case "close" -> null;
                case "equals" -> proxy == arguments[0];
                default -> method.invoke(connection, arguments);
            };
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
