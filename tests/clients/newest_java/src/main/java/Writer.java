import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import org.apache.iotdb.isession.ITableSession;
import org.apache.iotdb.isession.pool.ITableSessionPool;
import org.apache.iotdb.session.Session;
import org.apache.iotdb.session.pool.TableSessionPoolBuilder;

/**
 * Writes through a tree session and a table pool with default options: Writer NAME HOST:PORT...
 *
 * <p>Each line of input is a time to write. The response is the number of this writer's rows in each model.
 */
public final class Writer {
  public static void main(String[] arguments) throws Exception {
    Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      System.exit(1); // the client's threads would keep the program running
    });
    String name = arguments[0];
    List<String> addresses = Arrays.asList(arguments).subList(1, arguments.length); // 2.0.7 shuffles it
    String password = System.getenv().getOrDefault("IOTDB_PASSWORD", "root");
    Session tree = new Session.Builder().nodeUrls(addresses).password(password).build();
    tree.open();
    ITableSessionPool pool = new TableSessionPoolBuilder().nodeUrls(addresses).password(password).build();
    for (Scanner input = new Scanner(System.in); input.hasNextLong(); ) {
      long time = input.nextLong();
      tree.insertRecord("root.net." + name, time, List.of("v"), List.of("1"));
      String counts;
      try (ITableSession tables = pool.getSession()) {
        tables.executeNonQueryStatement("INSERT INTO net.t VALUES (" + time + ", '" + name + "', 1)");
        try (var points = tree.executeQueryStatement("SELECT count(v) FROM root.net." + name);
            var rows = tables.executeQueryStatement("SELECT count(v) FROM net.t WHERE writer = '" + name + "'")) {
          counts = points.next().getFields().get(0) + " " + rows.next().getFields().get(0);
        }
      }
      System.out.println(counts); // a node is killed next, and closing a result would then fail
    }
    System.exit(0);
  }
}
