import java.sql.*;
import java.time.*;
import java.util.*;

/** Reads and reflects the sample database with pgJDBC. The arguments are the host and the port. */
public class Postgres {
  static final Instant START = Instant.parse("2025-03-01T00:00:00Z");

  public static void main(String[] arguments) throws SQLException {
    TimeZone.setDefault(TimeZone.getTimeZone("GMT+02:00"));
    String url = "jdbc:postgresql://" + arguments[0] + ":" + arguments[1] + "/plant";
    try (Connection connection = DriverManager.getConnection(url, "root", "root")) {
      expect(true, connection.isValid(60));
      expect("plant", connection.getCatalog());
      expect("public", connection.getSchema());
      readAllTypes(connection);
      readWithArray(connection);
      reflectTables(connection.getMetaData());
      reflectServer(connection.getMetaData());
      readInPages(connection);
    }
    System.out.println("pgJDBC passed");
  }

  static void readAllTypes(Connection connection) throws SQLException {
    String sql = "SELECT * FROM meters WHERE meter = ? AND time = ? AND power > ?";
    try (PreparedStatement query = connection.prepareStatement(sql)) {
      for (int run = 0; run < 8; run++) { // results are binary from the sixth run on
        query.setString(1, "m1");
        query.setTimestamp(2, Timestamp.from(START));
        query.setDouble(3, 1);
        try (ResultSet row = query.executeQuery()) {
          expect(true, row.next());
          expect(START, row.getObject("time", OffsetDateTime.class).toInstant());
          expect(1.5, row.getObject("power"));
          expect(9007199254740993L, row.getObject("energy"));
          expect(1, row.getObject("phase"));
          expect(230.5f, row.getObject("voltage"));
          expect(true, row.getObject("online"));
          expect("gr\u00fcn", row.getObject("note"));
          expect(LocalDate.of(2024, 2, 29), row.getObject("serviced", LocalDate.class));
          expect("[0, -1]", Arrays.toString(row.getBytes("frame")));
          expect("timestamptz", row.getMetaData().getColumnTypeName(1));
          expect(false, row.getMetaData().isAutoIncrement(1));
          expect(false, row.next());
        }
      }
    }
  }

  static void readWithArray(Connection connection) throws SQLException {
    String sql = "SELECT array_agg(phase ORDER BY time) FROM meters WHERE meter = ANY(?)";
    try (PreparedStatement query = connection.prepareStatement(sql)) {
      query.setArray(1, connection.createArrayOf("text", new String[] {"m1", "m9"}));
      try (ResultSet row = query.executeQuery()) {
        row.next();
        expect("[1, 2, 3]", Arrays.toString((Integer[]) row.getArray(1).getArray()));
      }
    }
  }

  static void readInPages(Connection connection) throws SQLException {
    connection.setAutoCommit(false);
    connection.setReadOnly(true);
    try (Statement query = connection.createStatement()) {
      query.setFetchSize(1);
      expect("1.5,2.5,4.5,8.5", column(query.executeQuery("SELECT power FROM meters ORDER BY 1"), "power"));
      try {
        query.execute("DELETE FROM meters");
        throw new AssertionError("a write succeeded");
      } catch (SQLException error) {
        expect("25006", error.getSQLState());
      }
    }
    connection.rollback();
  }

  static void reflectTables(DatabaseMetaData meta) throws SQLException {
    expect("Alarm log,Power meters", column(meta.getTables(null, null, "%", new String[] {"TABLE"}), "REMARKS"));
    expect("pumps", column(meta.getTables("plant", "public", "%", new String[] {"VIEW"}), "TABLE_NAME"));
    expect("time,pump,flow", column(meta.getColumns(null, "public", "pumps", "%"), "COLUMN_NAME"));
    expect(
        "timestamptz,text,text,text,float8,int8,int4,float4,bool,text,date,bytea",
        column(meta.getColumns(null, "public", "meters", "%"), "TYPE_NAME"));
    expect("kW", column(meta.getColumns(null, null, "meters", "pow%"), "REMARKS"));
    expect("NO", column(meta.getColumns(null, null, "meters", "time"), "IS_NULLABLE"));
    expect("", column(meta.getPrimaryKeys(null, "public", "meters"), "COLUMN_NAME"));
    expect("", column(meta.getImportedKeys(null, "public", "meters"), "FK_NAME"));
    expect("", column(meta.getExportedKeys(null, "public", "meters"), "FK_NAME"));
    expect("", column(meta.getIndexInfo(null, "public", "meters", false, true), "INDEX_NAME"));
    expect("", column(meta.getBestRowIdentifier(null, "public", "meters", 0, true), "COLUMN_NAME"));
    expect(true, column(meta.getTablePrivileges(null, "public", "meters"), "PRIVILEGE").contains("SELECT"));
    expect(true, column(meta.getColumnPrivileges(null, "public", "meters", "%"), "PRIVILEGE").contains("SELECT"));
  }

  static void reflectServer(DatabaseMetaData meta) throws SQLException {
    expect(15, meta.getDatabaseMajorVersion());
    expect(63, meta.getMaxTableNameLength());
    expect(32, meta.getMaxColumnsInIndex());
    expect(Connection.TRANSACTION_READ_COMMITTED, meta.getDefaultTransactionIsolation());
    expect(true, column(meta.getCatalogs(), "TABLE_CAT").contains("plant"));
    expect("information_schema,pg_catalog,public", column(meta.getSchemas(), "TABLE_SCHEM"));
    expect(true, column(meta.getTypeInfo(), "TYPE_NAME").contains("timestamptz"));
    expect(true, meta.getSQLKeywords().contains("ilike"));
    expect("", column(meta.getFunctions(null, "public", "%"), "FUNCTION_NAME"));
    expect("", column(meta.getFunctionColumns(null, "public", "%", "%"), "COLUMN_NAME"));
    expect("", column(meta.getProcedures(null, "public", "%"), "PROCEDURE_NAME"));
    expect("", column(meta.getUDTs(null, "public", "%", new int[] {Types.DISTINCT}), "TYPE_NAME"));
  }

  /** Returns the values of one column, separated by commas. */
  static String column(ResultSet rows, String name) throws SQLException {
    try (rows) {
      StringJoiner values = new StringJoiner(",");
      while (rows.next()) {
        values.add(rows.getString(name));
      }
      return values.toString();
    }
  }

  static void expect(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + ", got " + actual);
    }
  }
}
