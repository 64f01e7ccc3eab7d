import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Random;
import java.util.stream.DoubleStream;
import java.util.stream.IntStream;
import org.apache.iotdb.isession.SessionDataSet;
import org.apache.iotdb.session.Session;
import org.apache.tsfile.read.common.Field;
import org.apache.tsfile.read.common.RowRecord;
import org.apache.tsfile.utils.Binary;

/** Runs the queries of one session, and compares their results with the plant's values. */
record Queries(Plant plant, Session session) {
  static final List<String> NAMES =
      List.of("point", "range", "range_value", "aggregate", "group_by", "last", "newest_rows", "by_device");
  static final int HOUR_ROWS = 720;
  static final int MINUTE_ROWS = 12;
  static final int NEWEST_ROWS = 20;

  /** An expected average, whose last digits depend on the order of addition. */
  record Mean(double value) {}

  /** A result. A row begins with its time if the header does. */
  record Result(String sql, List<String> header, List<List<Object>> rows) {
    Result sortedBy(int column) {
      rows.sort(Comparator.comparing(row -> row.get(column).toString()));
      return this;
    }

    void expect(List<? extends List<?>> expected) {
      if (rows.size() != expected.size()) {
        throw new IllegalStateException(sql + " returned " + rows.size() + " rows instead of " + expected.size());
      }
      for (int row = 0; row < rows.size(); row++) {
        if (!matches(rows.get(row), expected.get(row))) {
          throw new IllegalStateException(sql + " returned " + rows.get(row) + " instead of " + expected.get(row));
        }
      }
    }

    private static boolean matches(List<?> actual, List<?> expected) {
      boolean matches = actual.size() == expected.size();
      for (int column = 0; matches && column < actual.size(); column++) {
        matches = expected.get(column) instanceof Mean mean
            ? actual.get(column) instanceof Double number && Math.abs(number - mean.value()) < 1e-9
            : expected.get(column).equals(actual.get(column));
      }
      return matches;
    }
  }

  /** Queries a random hour and DOUBLE series of a device that has `rowCount` rows. */
  void run(String name, String branch, int device, int rowCount, Random random) throws Exception {
    int series = Plant.TYPE_CYCLE.size() * random.nextInt(plant.names.size() / Plant.TYPE_CYCLE.size());
    int first = random.nextInt(rowCount - HOUR_ROWS);
    int end = first + HOUR_ROWS;
    IntStream hour = IntStream.range(first, end);
    String column = plant.names.get(series);
    String from = " FROM " + plant.path(branch, device);
    String where = " WHERE time >= " + Plant.time(first) + " AND time < " + Plant.time(end);
    switch (name) {
      case "point" -> expectRows(
          "SELECT " + column + from + " WHERE time = " + Plant.time(first), device, 1, IntStream.of(first));
      case "range" -> expectRows("SELECT " + column + ", s1" + from + where, device, 2, hour);
      case "range_value" -> expectRows(
          "SELECT " + column + from + where + " AND " + column + " > 50",
          device, 1, hour.filter(row -> plant.reading(device, series, row) > 50));
      case "aggregate" -> fetch("SELECT count(" + column + "), max_value(" + column + ")" + from + where)
          .expect(List.of(List.of((long) HOUR_ROWS, readings(device, series, first, end).max().orElseThrow())));
      case "group_by" -> fetch(
          "SELECT avg(" + column + ")" + from + " GROUP BY ([" + Plant.time(first) + ", " + Plant.time(end) + "), 1m)")
          .expect(hour.filter(row -> (row - first) % MINUTE_ROWS == 0)
              .mapToObj(row -> List.of(Plant.time(row), mean(device, series, row, row + MINUTE_ROWS))).toList());
      case "last" -> fetch("SELECT LAST *" + from).sortedBy(1).expect(lastValues(branch, device, rowCount - 1));
      case "newest_rows" -> expectRows(
          "SELECT *" + from + " WHERE time < " + Plant.time(end) + " ORDER BY time DESC LIMIT " + NEWEST_ROWS,
          device, plant.names.size(), IntStream.rangeClosed(1, NEWEST_ROWS).map(age -> end - age));
      case "by_device" -> fetch(
          "SELECT avg(" + column + ") FROM " + plant.groupPath(branch, device) + ".*" + where + " ALIGN BY DEVICE")
          .expect(groupOf(branch, device).stream()
              .map(member -> List.of(plant.path(branch, member), mean(member, series, first, end))).toList());
      default -> throw new IllegalArgumentException("unknown call " + name);
    }
  }

  /** Checks every value of a device, and the number of rows of each device in its group. */
  void verify(String branch, int device, int rowCount) throws Exception {
    expectRows("SELECT * FROM " + plant.path(branch, device), device, plant.names.size(), IntStream.range(0, rowCount));
    fetch("SELECT count(s0) FROM " + plant.groupPath(branch, device) + ".* ALIGN BY DEVICE").expect(
        groupOf(branch, device).stream().map(member -> List.of(plant.path(branch, member), (long) rowCount)).toList());
  }

  private List<Integer> groupOf(String branch, int device) {
    int first = device - device % plant.groupSize;
    return IntStream.range(first, first + plant.groupSize).boxed()
        .sorted(Comparator.comparing(member -> plant.path(branch, member))).toList();
  }

  private DoubleStream readings(int device, int series, int first, int end) {
    return IntStream.range(first, end).mapToDouble(row -> plant.reading(device, series, row));
  }

  private Mean mean(int device, int series, int first, int end) {
    return new Mean(readings(device, series, first, end).average().orElseThrow());
  }

  private List<List<Object>> lastValues(String branch, int device, int row) {
    return IntStream.range(0, plant.names.size()).boxed().sorted(Comparator.comparing(plant.names::get))
        .map(series -> List.<Object>of(
            Plant.time(row),
            plant.path(branch, device) + "." + plant.names.get(series),
            plant.value(device, series, row).toString(),
            plant.types.get(series).name()))
        .toList();
  }

  /** Checks raw rows. The header gives their series, because servers expand a wildcard in different orders. */
  private void expectRows(String sql, int device, int seriesCount, IntStream rows) throws Exception {
    Result result = fetch(sql);
    int[] columns = result.header().stream().skip(1)
        .mapToInt(path -> Integer.parseInt(path.substring(path.lastIndexOf('s') + 1))).distinct().toArray();
    if (columns.length != seriesCount) {
      throw new IllegalStateException(sql + " returned the columns " + result.header());
    }
    result.expect(rows.mapToObj(row -> {
      List<Object> cells = new ArrayList<>(List.of(Plant.time(row)));
      for (int series : columns) {
        cells.add(plant.value(device, series, row));
      }
      return cells;
    }).toList());
  }

  private Result fetch(String sql) throws Exception {
    try (SessionDataSet dataSet = session.executeQueryStatement(sql)) {
      Result result = new Result(sql, dataSet.getColumnNames(), new ArrayList<>());
      boolean hasTime = result.header().get(0).equals("Time");
      while (dataSet.hasNext()) {
        RowRecord row = dataSet.next();
        List<Object> cells = new ArrayList<>();
        if (hasTime) {
          cells.add(row.getTimestamp());
        }
        for (Field field : row.getFields()) {
          Object value = field.getObjectValue(field.getDataType());
          cells.add(value instanceof Binary ? value.toString() : value);
        }
        result.rows().add(cells);
      }
      return result;
    }
  }
}
