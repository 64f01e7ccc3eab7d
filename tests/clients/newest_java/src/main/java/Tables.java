import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.util.ArrayList;
import java.util.List;
import org.apache.iotdb.isession.ITableSession;
import org.apache.iotdb.isession.SessionDataSet;
import org.apache.iotdb.session.TableSessionBuilder;
import org.apache.tsfile.enums.ColumnCategory;
import org.apache.tsfile.enums.TSDataType;
import org.apache.tsfile.write.record.Tablet;

/** The stock Java table session and JDBC against a running server: Tables HOST PORT,PORT,... */
public final class Tables {
  private static final int ROWS = 12_000;

  static void same(String expected, Object seen) {
    if (!expected.equals(String.valueOf(seen))) {
      throw new AssertionError("expected " + expected + ", seen " + seen);
    }
  }

  static List<String> column(ResultSet rows, String name) throws Exception {
    List<String> values = new ArrayList<>();
    while (rows.next()) {
      values.add(rows.getString(name));
    }
    return values;
  }

  public static void main(String[] arguments) throws Exception {
    String[] ports = arguments[1].split(",");
    try (ITableSession session = new TableSessionBuilder().nodeUrls(List.of(arguments[0] + ":" + ports[0])).build()) {
      session.executeNonQueryStatement("CREATE DATABASE java");
      session.executeNonQueryStatement("USE java");
      Tablet tablet = new Tablet("m", List.of("site", "model", "v"),
          List.of(TSDataType.STRING, TSDataType.STRING, TSDataType.INT64),
          List.of(ColumnCategory.TAG, ColumnCategory.ATTRIBUTE, ColumnCategory.FIELD), ROWS);
      for (int row = 0; row < ROWS; row++) {
        tablet.addTimestamp(row, row / 100);
        tablet.addValue("site", row, "d" + row % 100);
        tablet.addValue("model", row, "A" + row % 2);
        tablet.addValue("v", row, (long) row);
      }
      session.insert(tablet);
      try (SessionDataSet rows = session.executeQueryStatement("SELECT model, count(*), max(v) FROM m GROUP BY 1 ORDER BY 1")) {
        same("[A0, 6000, 11998]", rows.next().getFields());
      }
      jdbc("jdbc:iotdb://" + arguments[0] + ":" + ports[ports.length - 1] + "/java?sql_dialect=table");
      session.executeNonQueryStatement("DROP DATABASE java");
    }
    System.out.println("tables ok");
  }

  private static void jdbc(String url) throws Exception {
    Class.forName("org.apache.iotdb.jdbc.IoTDBDriver");
    try (Connection connection = DriverManager.getConnection(url, "root", "root")) {
      same("[m]", column(connection.getMetaData().getTables(null, "java", "%", null), "TABLE_NAME"));
      same("[time, site, model, v]", column(connection.getMetaData().getColumns(null, "java", "m", "%"), "COLUMN_NAME"));
      try (PreparedStatement query = connection.prepareStatement("SELECT v FROM m WHERE site = 'd7' AND v < ? ORDER BY v")) {
        query.setLong(1, 200);
        same("[7, 107]", column(query.executeQuery(), "v"));
      }
    }
  }
}
