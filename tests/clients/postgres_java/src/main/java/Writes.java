import java.io.*;
import java.math.BigDecimal;
import java.sql.*;
import java.time.*;
import java.util.Arrays;
import java.util.TimeZone;
import org.postgresql.PGConnection;

/** Writes the table `written` with pgJDBC's batches and COPY. The arguments are the host and the port. */
public class Writes {
  static final Instant START = Instant.parse("2025-03-30T00:59:59.500Z");
  static final String INSERT = "INSERT INTO written VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
  static final int ROWS = 600;

  public static void main(String[] arguments) throws SQLException, IOException {
    TimeZone.setDefault(TimeZone.getTimeZone("Europe/Berlin"));
    String url = "jdbc:postgresql://" + arguments[0] + ":" + arguments[1] + "/plant?";
    for (String option : new String[] {"", "reWriteBatchedInserts=true", "preferQueryMode=simple", "autosave=always"}) {
      try (Connection connection = DriverManager.getConnection(url + option, "root", "root")) {
        batch(connection, INSERT, "autocommit " + option, 0);
        connection.setAutoCommit(false);
        batch(connection, INSERT, "discarded " + option, 0);
        connection.rollback();
        batch(connection, INSERT, "committed " + option, 0);
        connection.commit();
        refuseInReadOnlyTransaction(connection);
      }
    }
    try (Connection connection = DriverManager.getConnection(url, "root", "root")) {
      StringBuilder upsert = new StringBuilder(INSERT + " ON CONFLICT (time, unit) DO UPDATE SET unit = excluded.unit");
      for (String column : "n big f d ok s born raw seen".split(" ")) {
        upsert.append(String.format(", %1$s = coalesce(excluded.%1$s, written.%1$s)", column));
      }
      batch(connection, upsert.toString(), "committed ", 1);
      Reader rows = new StringReader("2025-07-01 12:00,copied,1\n");
      String copy = "COPY written (time, unit, n) FROM STDIN CSV";
      Postgres.expect(1L, connection.unwrap(PGConnection.class).getCopyAPI().copyIn(copy, rows));
    }
  }

  static void batch(Connection connection, String sql, String unit, int shift) throws SQLException {
    try (PreparedStatement insert = connection.prepareStatement(sql)) {
      for (int row = 0; row < ROWS; row++) {
        int value = row + shift;
        insert.setTimestamp(1, Timestamp.from(START.plusMillis(7L * row)));
        insert.setString(2, unit);
        insert.setObject(3, value % 5 == 0 ? null : -value, Types.INTEGER);
        insert.setLong(4, Long.MAX_VALUE - value);
        insert.setFloat(5, value / 7f);
        if (value < ROWS / 2) {
          insert.setDouble(6, value == 3 ? Double.NaN : value / 7.0);
        } else {
          insert.setBigDecimal(6, BigDecimal.valueOf(value, 3));
        }
        insert.setBoolean(7, value % 2 == 0);
        insert.setString(8, new String[] {null, "", "gr\u00fcn's \\ \n"}[value % 3]);
        insert.setDate(9, Date.valueOf(LocalDate.of(2024, 2, 29).plusDays(value)));
        insert.setBytes(10, new byte[] {0, (byte) value});
        insert.setObject(11, START.plusSeconds(value).atOffset(ZoneOffset.ofHours(-5)));
        insert.addBatch();
      }
      int[] counts = insert.executeBatch();
      Postgres.expect((long) ROWS, Arrays.stream(counts).filter(n -> n == 1 || n == Statement.SUCCESS_NO_INFO).count());
    }
  }

  static void refuseInReadOnlyTransaction(Connection connection) throws SQLException {
    connection.setReadOnly(true);
    try {
      batch(connection, INSERT, "refused", 0);
      throw new AssertionError("a write succeeded");
    } catch (BatchUpdateException error) {
      Postgres.expect("25006", error.getSQLState());
    }
    connection.rollback();
  }
}
