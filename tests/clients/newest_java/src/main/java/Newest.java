import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.ResultSetMetaData;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.LocalDate;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import org.apache.iotdb.common.rpc.thrift.TAggregationType;
import org.apache.iotdb.isession.SessionDataSet;
import org.apache.iotdb.isession.pool.SessionDataSetWrapper;
import org.apache.iotdb.session.Session;
import org.apache.iotdb.session.pool.SessionPool;
import org.apache.tsfile.enums.TSDataType;
import org.apache.tsfile.file.metadata.enums.CompressionType;
import org.apache.tsfile.file.metadata.enums.TSEncoding;
import org.apache.tsfile.read.common.Field;
import org.apache.tsfile.read.common.RowRecord;
import org.apache.tsfile.utils.Binary;
import org.apache.tsfile.write.record.Tablet;
import org.apache.tsfile.write.schema.IMeasurementSchema;
import org.apache.tsfile.write.schema.MeasurementSchema;

/**
 * What the newest Java clients do with the tree model, against a running server: Newest HOST PORT,PORT,... [unpacked]
 *
 * <p>Every step is what a real IoTDB 2.0 server answers. One of 2.0.1 does not know the packed tablets of these clients.
 */
public final class Newest {
  private static final List<String> NAMES = Arrays.asList("b", "i", "l", "f", "d", "t");
  private static final List<TSDataType> TYPES = Arrays.asList(
      TSDataType.BOOLEAN, TSDataType.INT32, TSDataType.INT64, TSDataType.FLOAT, TSDataType.DOUBLE, TSDataType.TEXT);
  private static final List<Object> VALUES = Arrays.asList(true, -7, 1L << 40, 1.5f, -0.1, "漢字 \"q\"");
  private static final String ROW = "true,-7,1099511627776,1.5,-0.1,漢字 \"q\"";
  private static final String SG = "root.newjava";
  private static final int ROWS = 12_000; // more than one fetch

  private static int checks;
  private static int failures;
  private static boolean packed;

  private interface Action {
    void run() throws Exception;
  }

  /** The call must give the text that is expected; an exception counts as its message. */
  private static void same(String what, String expected, Callable<Object> call) {
    checks++;
    String seen;
    try {
      seen = String.valueOf(call.call());
    } catch (Exception e) {
      seen = e.getClass().getSimpleName() + ": " + e.getMessage();
    }
    if (!seen.equals(expected) && !(expected.endsWith("...") && seen.startsWith(expected.substring(0, expected.length() - 3)))) {
      failures++;
      System.out.println("MISMATCH " + what + "\n  expected " + cut(expected) + "\n  seen     " + cut(seen));
    }
  }

  private static String cut(String text) {
    return text.substring(0, Math.min(500, text.length()));
  }

  private static void works(String what, Action action) {
    same(what, "ok", () -> {
      action.run();
      return "ok";
    });
  }

  public static void main(String[] arguments) throws Exception {
    packed = arguments.length < 3;
    for (String port : arguments[1].split(",")) {
      session(arguments[0], Integer.parseInt(port));
      pool(arguments[0], Integer.parseInt(port));
      jdbc(arguments[0], port);
    }
    System.out.println("checks " + checks + " failures " + failures);
    System.exit(failures == 0 ? 0 : 1);
  }

  // ------------------------------------------------------------------------------------------------ session

  private static String rows(SessionDataSet set) throws Exception {
    StringBuilder text = new StringBuilder();
    boolean timed = set.getColumnNames().get(0).equals("Time");
    while (set.hasNext()) {
      RowRecord record = set.next();
      text.append(text.length() == 0 ? "" : " ").append(timed ? record.getTimestamp() + ":" : "");
      int column = 0;
      for (Field field : record.getFields()) {
        text.append(column++ == 0 ? "" : ",").append(field);
      }
    }
    set.closeOperationHandle();
    return text.toString();
  }

  private static Tablet tablet(String device, int count) {
    List<IMeasurementSchema> schemas = new ArrayList<>();
    for (int i = 0; i < NAMES.size(); i++) {
      schemas.add(new MeasurementSchema(NAMES.get(i), TYPES.get(i)));
    }
    Tablet made = new Tablet(device, schemas, count);
    for (int row = 0; row < count; row++) {
      made.addTimestamp(row, row);
      for (int i = 0; i < NAMES.size(); i++) {
        if (row != 1) { // which has no value at all
          made.addValue(NAMES.get(i), row, VALUES.get(i));
        }
      }
    }
    return made;
  }

  private static Tablet newTypes() {
    List<IMeasurementSchema> schemas = Arrays.asList(
        new MeasurementSchema("ts", TSDataType.TIMESTAMP), new MeasurementSchema("day", TSDataType.DATE),
        new MeasurementSchema("blob", TSDataType.BLOB), new MeasurementSchema("s", TSDataType.STRING));
    Tablet made = new Tablet(SG + ".new", schemas, 12);
    for (int row = 0; row < 12; row++) {
      made.addTimestamp(row, row);
      made.addValue("ts", row, 99L + row);
      made.addValue("day", row, LocalDate.of(2026, 12, 1 + row));
      made.addValue("blob", row, new Binary(new byte[] {(byte) 0xab, (byte) row}));
      made.addValue("s", row, "text");
    }
    return made;
  }

  private static void session(String host, int port) throws Exception {
    Session session = new Session.Builder().host(host).port(port).username("root").password("root")
        .enableIoTDBRpcCompression(packed).build();
    session.open();
    works("database", () -> session.createDatabase(SG));
    same("database twice", "StatementExecutionException: 501: ...", () -> {
      session.createDatabase(SG);
      return "";
    });
    works("series", () -> session.createTimeseries(SG + ".s.v", TSDataType.FLOAT, TSEncoding.GORILLA, CompressionType.LZ4));
    works("aligned", () -> session.createAlignedTimeseries(SG + ".al", Arrays.asList("x", "y"),
        Arrays.asList(TSDataType.INT32, TSDataType.TEXT), Arrays.asList(TSEncoding.PLAIN, TSEncoding.PLAIN),
        Arrays.asList(CompressionType.LZ4, CompressionType.LZ4), null));
    inserts(session);
    queries(session);
    works("delete a range", () -> session.deleteData(Collections.singletonList(SG + ".d4.i"), 0, ROWS - 11));
    same("what is left", "10", () -> rows(session.executeQueryStatement("SELECT count(i) FROM " + SG + ".d4")));
    works("delete series", () -> session.deleteTimeseries(SG + ".s.*"));
    same("exists not", "false", () -> session.checkTimeseriesExists(SG + ".s.v"));
    works("delete database", () -> session.deleteDatabase(SG));
    session.close();
  }

  private static void inserts(Session session) {
    works("record", () -> session.insertRecord(SG + ".d1", 1, NAMES, TYPES, VALUES));
    works("records", () -> session.insertRecords(Arrays.asList(SG + ".d1", SG + ".d3"), Arrays.asList(2L, 3L),
        Arrays.asList(NAMES, NAMES), Arrays.asList(TYPES, TYPES), Arrays.asList(VALUES, VALUES)));
    works("one device", () -> session.insertRecordsOfOneDevice(SG + ".d1", Arrays.asList(4L, 3L), Arrays.asList(NAMES, NAMES),
        Arrays.asList(TYPES, TYPES), Arrays.asList(VALUES, VALUES)));
    works("strings", () -> session.insertRecord(SG + ".d2", 5, Arrays.asList("b", "t"), Arrays.asList("true", "'abc'")));
    works("strings of one device", () -> session.insertStringRecordsOfOneDevice(SG + ".d2", Arrays.asList(6L),
        Arrays.asList(Arrays.asList("b")), Arrays.asList(Arrays.asList("false"))));
    works("tablet", () -> session.insertTablet(tablet(SG + ".d4", ROWS)));
    works("tablet of few rows", () -> session.insertTablet(tablet(SG + ".d5", 3)));
    Map<String, Tablet> tablets = new HashMap<>();
    for (int i = 0; i < 3; i++) {
      tablets.put(SG + ".e" + i, tablet(SG + ".e" + i, 20));
    }
    works("tablets", () -> session.insertTablets(tablets));
    works("new types", () -> session.insertTablet(newTypes()));
    works("aligned record", () -> session.insertAlignedRecord(SG + ".al", 1, Arrays.asList("x", "y"),
        Arrays.asList(TSDataType.INT32, TSDataType.TEXT), Arrays.asList(1, "a")));
    works("aligned tablet", () -> session.insertAlignedTablet(tablet(SG + ".al2", 20)));
    same("wrong type", "StatementExecutionException: 507: ...", () -> {
      session.insertRecord(SG + ".d1", 9, Arrays.asList("b"), Arrays.asList(TSDataType.INT32), 1);
      return "";
    });
  }

  private static void queries(Session session) {
    same("rows", "1:" + ROW + " 2:" + ROW + " 3:" + ROW + " 4:" + ROW,
        () -> rows(session.executeQueryStatement("SELECT b,i,l,f,d,t FROM " + SG + ".d1")));
    StringBuilder all = new StringBuilder("0:" + ROW);
    for (int row = 2; row < ROWS; row++) {
      all.append(" ").append(row).append(":").append(ROW);
    }
    same("many rows", all.toString(), () -> rows(session.executeQueryStatement("SELECT b,i,l,f,d,t FROM " + SG + ".d4")));
    same("aligned rows", "19:" + ROW, () -> rows(
        session.executeQueryStatement("SELECT b,i,l,f,d,t FROM " + SG + ".al2 WHERE time = 19")));
    same("new types", "3:102,20261204,0xab03,text",
        () -> rows(session.executeQueryStatement("SELECT ts, day, blob, s FROM " + SG + ".new WHERE time = 3")));
    String i = SG + ".d1.i";
    same("raw", "2:-7 3:-7", () -> rows(session.executeRawDataQuery(Arrays.asList(i), 2, 4)));
    same("last", "4:" + i + ",-7,INT32", () -> rows(session.executeLastDataQuery(Arrays.asList(i))));
    same("last of a device", "4:" + i + ",-7,INT32",
        () -> rows(session.executeLastDataQueryForOneDevice(SG, SG + ".d1", Arrays.asList("i"), true)));
    same("aggregation", "4,4", () -> rows(session.executeAggregationQuery(
        Arrays.asList(i, i), Arrays.asList(TAggregationType.COUNT, TAggregationType.MAX_TIME))));
    same("windows", "0:1 2:2 4:1 6:0", () -> rows(
        session.executeAggregationQuery(Arrays.asList(i), Arrays.asList(TAggregationType.COUNT), 0, 8, 2)));
    works("update", () -> session.executeNonQueryStatement("INSERT INTO " + SG + ".d7(time, s) VALUES (1, 2)"));
    same("SQL that is none", "StatementExecutionException: 700: ...", () -> session.executeQueryStatement("SELCT"));
    same("devices", SG + ".al,true,null,INF", () -> rows(session.executeQueryStatement("SHOW DEVICES " + SG + ".al")));
    same("connections", "true", () -> session.fetchAllConnections().getConnectionInfoListSize() > 0);
    same("backup", "200", () -> session.getBackupConfiguration().getStatus().getCode());
    same("precision", "ms", session::getTimestampPrecision);
  }

  private static void pool(String host, int port) {
    SessionPool pool = new SessionPool.Builder().host(host).port(port).user("root").password("root").maxSize(2)
        .enableIoTDBRpcCompression(packed).build();
    works("pool", () -> pool.insertTablet(tablet(SG + ".p", 100)));
    same("pool rows", "99", () -> {
      SessionDataSetWrapper wrapper = pool.executeQueryStatement("SELECT i FROM " + SG + ".p");
      int seen = 0;
      for (; wrapper.hasNext(); wrapper.next()) {
        seen++;
      }
      wrapper.close();
      return seen;
    });
    works("pool end", () -> pool.deleteDatabase(SG));
    pool.close();
  }

  // ------------------------------------------------------------------------------------------------ JDBC

  private static String table(ResultSet set) throws SQLException {
    ResultSetMetaData meta = set.getMetaData();
    StringBuilder text = new StringBuilder();
    for (int i = 1; i <= meta.getColumnCount(); i++) {
      text.append(i == 1 ? "" : "|").append(meta.getColumnLabel(i));
    }
    while (set.next()) {
      text.append("; ");
      for (int i = 1; i <= meta.getColumnCount(); i++) {
        text.append(i == 1 ? "" : "|").append(set.getString(i));
      }
    }
    set.close();
    return text.toString();
  }

  /** One column of a table that the driver makes. */
  private static String column(ResultSet set, String name) throws SQLException {
    List<String> found = new ArrayList<>();
    while (set.next()) {
      found.add(set.getString(name));
    }
    set.close();
    Collections.sort(found);
    return found.toString();
  }

  private static void jdbc(String host, String port) throws Exception {
    Class.forName("org.apache.iotdb.jdbc.IoTDBDriver");
    String url = "jdbc:iotdb://" + host + ":" + port + "/";
    same("password", "IoTDBSQLException: 801: ...", () -> DriverManager.getConnection(url, "root", "wrong"));
    try (Connection connection = DriverManager.getConnection(url, "root", "root");
        Statement statement = connection.createStatement()) {
      same("create", "false", () -> statement.execute("CREATE DATABASE " + SG));
      same("insert", "false", () -> statement.execute("INSERT INTO " + SG + ".d1(time, s, t) VALUES (1, 10, 'one')"));
      same("update", "0", () -> statement.executeUpdate("INSERT INTO " + SG + ".d1(time, s) VALUES (2, 20)"));
      try (PreparedStatement prepared = connection.prepareStatement("INSERT INTO " + SG + ".d1(time, s, t) VALUES (?, ?, ?)")) {
        prepared.setLong(1, 3);
        prepared.setInt(2, 30);
        prepared.setString(3, "three");
        same("prepared insert", "false", prepared::execute);
      }
      for (int i = 4; i < 7; i++) {
        statement.addBatch("INSERT INTO " + SG + ".d1(time, s) VALUES (" + i + ", " + i + ")");
      }
      same("batch", "[200, 200, 200]", () -> Arrays.toString(statement.executeBatch()));
      statement.setFetchSize(2);
      String heads = "Time|" + SG + ".d1.s|" + SG + ".d1.t";
      same("query", heads + "; 1|10.0|one; 2|20.0|null; 3|30.0|three; 4|4.0|null; 5|5.0|null; 6|6.0|null",
          () -> table(statement.executeQuery("SELECT s, t FROM " + SG + ".d1")));
      same("by device", "Time|Device|s; 1|" + SG + ".d1|10.0",
          () -> table(statement.executeQuery("SELECT s FROM " + SG + ".d1 WHERE time = 1 ALIGN BY DEVICE")));
      same("aggregation", "count(" + SG + ".d1.s)|avg(" + SG + ".d1.s); 6|12.5",
          () -> table(statement.executeQuery("SELECT count(s), avg(s) FROM " + SG + ".d1")));
      same("last", "Time|Timeseries|Value|DataType; 3|" + SG + ".d1.t|three|TEXT",
          () -> table(statement.executeQuery("SELECT LAST t FROM " + SG + ".d1")));
      same("nothing", "Time|" + SG + ".d1.s", () -> table(statement.executeQuery("SELECT s FROM " + SG + ".d1 WHERE time > 99")));
      same("bad sql", "IoTDBSQLException: 700: ...", () -> statement.execute("nonsense"));
      metadata(connection.getMetaData());
      same("drop", "false", () -> statement.execute("DROP DATABASE " + SG));
    }
  }

  /** What the tree of a database browser asks. */
  private static void metadata(DatabaseMetaData meta) {
    same("product", "IoTDB", meta::getDatabaseProductName);
    same("version", "2.0.1-beta", meta::getDatabaseProductVersion);
    same("catalogs", "true", () -> column(meta.getCatalogs(), "TYPE_CAT").contains(SG));
    same("schemas", "true", () -> column(meta.getSchemas(), "TABLE_SCHEM").contains(SG));
    same("tables", "[d1]", () -> column(meta.getTables(null, SG, "%", null), "TABLE_NAME"));
    same("columns", "[s, t]", () -> column(meta.getColumns(null, SG, "%", "%"), "COLUMN_NAME"));
    same("their types", "[DOUBLE, TEXT]", () -> column(meta.getColumns(null, SG, "d1", "%"), "TYPE_NAME"));
    same("keys", "[deivce, time]", () -> column(meta.getPrimaryKeys(SG, null, SG + ".d1"), "COLUMN_NAME")); // as it says
    same("types", "10", () -> column(meta.getTypeInfo(), "TYPE_NAME").split(",").length);
    same("functions", "true", () -> column(meta.getFunctions(null, null, null), "FUNCTION_NAME").contains("TOP_K"));
  }
}
