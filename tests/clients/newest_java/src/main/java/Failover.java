import java.util.List;
import org.apache.iotdb.isession.ITableSession;
import org.apache.iotdb.isession.SessionDataSet;
import org.apache.iotdb.isession.pool.ITableSessionPool;
import org.apache.iotdb.session.Session;
import org.apache.iotdb.session.TableSessionBuilder;
import org.apache.iotdb.session.pool.SessionPool;
import org.apache.iotdb.session.pool.TableSessionPoolBuilder;

/**
 * Sessions and pools that were given one address continue when its node is killed: Failover HOST PORT,PORT,...
 *
 * <p>They log in as a user without global privileges. The runner kills the node when it reads "KILL port".
 */
public final class Failover {
  private static final String USER = "survivor";
  private static final String PASSWORD = "Survives_a_kill_9";
  private static final int DISCOVERY_MS = 5_000; // clients list the nodes in the background, and do not report when
  private static final int ROUNDS = 10;

  public static void main(String[] arguments) throws Exception {
    String port = arguments[1].split(",")[0];
    List<String> address = List.of(arguments[0] + ":" + port);
    Session admin = new Session.Builder().host(arguments[0]).port(Integer.parseInt(arguments[1].split(",")[1])).build();
    admin.open();
    run(admin, "CREATE USER " + USER + " '" + PASSWORD + "'", "CREATE DATABASE root.failover",
        "GRANT WRITE ON root.failover.** TO USER " + USER, "SET SQL_DIALECT = TABLE", "CREATE DATABASE failover",
        "CREATE TABLE failover.t(client TAG, v INT32)", "GRANT SELECT, INSERT ON DATABASE failover TO USER " + USER);

    Session tree = new Session.Builder().nodeUrls(address).username(USER).password(PASSWORD).build();
    tree.open();
    SessionPool treePool = new SessionPool.Builder().nodeUrls(address).user(USER).password(PASSWORD).build();
    ITableSession tables =
        new TableSessionBuilder().nodeUrls(address).username(USER).password(PASSWORD).database("failover").build();
    ITableSessionPool tablePool =
        new TableSessionPoolBuilder().nodeUrls(address).user(USER).password(PASSWORD).database("failover").build();
    for (int time = 0; time < ROUNDS; time++) {
      if (time == ROUNDS / 2) {
        Thread.sleep(DISCOVERY_MS);
        System.out.println("KILL " + port);
        System.in.read();
      }
      tree.insertRecord("root.failover.d", time, List.of("session"), List.of("1"));
      treePool.insertRecord("root.failover.d", time, List.of("pool"), List.of("1"));
      tables.executeNonQueryStatement("INSERT INTO t VALUES (" + time + ", 'session', 1)");
      try (ITableSession pooled = tablePool.getSession()) {
        pooled.executeNonQueryStatement("INSERT INTO t VALUES (" + time + ", 'pool', 1)");
      }
    }
    expect(List.of(ROUNDS, ROUNDS), tree.executeQueryStatement("SELECT count(*) FROM root.failover.d"));
    expect(List.of(2 * ROUNDS), tables.executeQueryStatement("SELECT count(*) FROM t"));
    run(admin, "DROP DATABASE failover", "SET SQL_DIALECT = TREE", "DROP DATABASE root.failover", "DROP USER " + USER);
    System.out.println("four clients wrote all rows");
    System.exit(0);
  }

  private static void run(Session session, String... statements) throws Exception {
    for (String statement : statements) {
      session.executeNonQueryStatement(statement);
    }
  }

  private static void expect(List<Integer> counts, SessionDataSet rows) throws Exception {
    Tables.same(counts.toString(), rows.next().getFields());
    rows.close();
  }
}
