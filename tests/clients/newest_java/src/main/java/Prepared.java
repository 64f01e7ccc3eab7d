import java.sql.Connection;
import java.sql.Date;
import java.sql.PreparedStatement;
import java.sql.Statement;
import java.sql.Timestamp;
import java.util.List;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Delete;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Param;
import org.apache.ibatis.annotations.Select;
import org.apache.ibatis.annotations.Update;
import org.apache.ibatis.datasource.unpooled.UnpooledDataSource;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.ExecutorType;
import org.apache.ibatis.session.SqlSession;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;

/** Queries that JDBC prepares on the server, and a MyBatis mapper: Prepared HOST PORT,PORT,... */
public final class Prepared {
  public static final class Reading {
    public long time;
    public String fan;
    public String model;
    public Integer rpm;

    @Override
    public String toString() {
      return time + " " + fan + " " + model + " " + rpm;
    }
  }

  // MyBatis calls execute(), in which the driver 2.0.12 discards the rows of a query that it has prepared on the server.
  // After a leading comment, the driver binds the parameters itself.
  public interface Fans {
    @Insert("INSERT INTO fans(time, fan, rpm) VALUES (#{time}, #{fan}, #{rpm})")
    void add(@Param("time") long time, @Param("fan") String fan, @Param("rpm") Integer rpm);

    @Update("UPDATE fans SET model = #{model} WHERE fan = #{fan}")
    void label(@Param("fan") String fan, @Param("model") String model);

    @Select("/**/ SELECT time, fan, model, rpm FROM fans WHERE fan = #{fan} ORDER BY time DESC LIMIT #{rows}")
    List<Reading> latest(@Param("fan") String fan, @Param("rows") int rows);

    @Select("<script>/**/ SELECT count(*) FROM fans WHERE fan IN"
        + "<foreach collection='list' item='fan' open='(' separator=',' close=')'>#{fan}</foreach></script>")
    long count(List<String> fans);

    @Delete("DELETE FROM fans WHERE time <= #{time}")
    void removeUntil(long time);
  }

  public static void main(String[] arguments) throws Exception {
    String server = "jdbc:iotdb://" + arguments[0] + ":" + arguments[1].split(",")[0];
    try (Connection connection = source(server).getConnection(); Statement statement = connection.createStatement()) {
      statement.execute("CREATE DATABASE prepared");
      statement.execute("USE prepared");
      for (ExecutorType executor : ExecutorType.values()) {
        statement.execute("CREATE TABLE fans(fan TAG, model ATTRIBUTE, rpm INT32)");
        mapper(source(server + "/prepared"), executor);
        statement.execute("DROP TABLE fans");
      }
      parameters(connection, statement);
      List<String> functions = Tables.column(connection.getMetaData().getFunctions(null, null, "%"), "FUNCTION_NAME");
      Tables.same("true", functions.stream().anyMatch("date_bin"::equalsIgnoreCase));
      statement.execute("DROP DATABASE prepared");
    }
    System.out.println("prepared statements ok");
  }

  private static DataSource source(String url) {
    return new UnpooledDataSource("org.apache.iotdb.jdbc.IoTDBDriver", url + "?sql_dialect=table", "root", "root");
  }

  private static void mapper(DataSource source, ExecutorType executor) {
    Configuration configuration = new Configuration(new Environment("test", new JdbcTransactionFactory(), source));
    configuration.addMapper(Fans.class);
    try (SqlSession session = new SqlSessionFactoryBuilder().build(configuration).openSession(executor, true)) {
      Fans fans = session.getMapper(Fans.class);
      fans.add(1, "it's", 10);
      fans.add(2, "it's", null);
      fans.add(3, "it's", -30);
      fans.add(3, "b?", 40);
      fans.label("it's", "X1");
      Tables.same("[3 it's X1 -30, 2 it's X1 null]", fans.latest("it's", 2));
      Tables.same("[3 b? null 40]", fans.latest("b?", 5));
      Tables.same("[]", fans.latest("' OR ''='", 5));
      Tables.same("4", fans.count(List.of("it's", "b?", "c")));
      fans.removeUntil(2);
      Tables.same("1", fans.count(List.of("it's")));
    }
  }

  private static void parameters(Connection connection, Statement statement) throws Exception {
    statement.execute("CREATE TABLE t(b BOOLEAN, i INT32, l INT64, f FLOAT, d DOUBLE, s TEXT, x BLOB, dt DATE, ts TIMESTAMP)");
    statement.execute("INSERT INTO t VALUES (1, true, -7, 1099511627776, 0.1, 1e-9, '漢字', X'00ff', '2024-02-29', 1700000000123),"
        + " (2, false, 0, 0, 0, 0, '', X'01', '2024-03-01', 0)");
    List<String> columns = List.of("b", "i", "l", "f", "d", "s", "x", "dt", "ts");
    List<Object> values = List.of(
        true, -7, 1L << 40, 0.1f, 1e-9, "漢字", new byte[] {0, -1}, Date.valueOf("2024-02-29"), new Timestamp(1700000000123L));
    for (int index = 0; index < columns.size(); index++) {
      try (PreparedStatement query = connection.prepareStatement("SELECT i FROM t WHERE " + columns.get(index) + " = ?")) {
        query.setObject(1, values.get(index));
        Tables.same("[-7]", Tables.column(query.executeQuery(), "i"));
        query.setObject(1, null);
        Tables.same("[]", Tables.column(query.executeQuery(), "i"));
      }
    }
    try (PreparedStatement query = connection.prepareStatement("SELECT n FROM generate_series(1, ?) AS g(n)")) {
      query.setInt(1, 25_000); // more than one fetch
      Tables.same("25000", Tables.column(query.executeQuery(), "n").size());
    }
  }
}
