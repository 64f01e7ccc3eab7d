import java.util.List;
import java.util.stream.IntStream;
import org.apache.tsfile.enums.TSDataType;

/** The benchmark's data. A value is a function of its device, series and row, so any result can be checked. */
final class Plant {
  static final long START_MS = 1_767_225_600_000L;
  static final long STEP_MS = 5_000;
  static final List<TSDataType> TYPE_CYCLE = List.of(
      TSDataType.DOUBLE, TSDataType.FLOAT, TSDataType.INT32, TSDataType.INT64, TSDataType.BOOLEAN, TSDataType.TEXT);

  final List<String> names;
  final List<TSDataType> types;
  final int groupSize;
  private final long seed;

  Plant(int groupSize, int seriesCount, long seed) {
    this.groupSize = groupSize;
    this.seed = seed;
    names = IntStream.range(0, seriesCount).mapToObj(series -> "s" + series).toList();
    types = IntStream.range(0, seriesCount).mapToObj(series -> TYPE_CYCLE.get(series % TYPE_CYCLE.size())).toList();
  }

  static long time(int row) {
    return START_MS + row * STEP_MS;
  }

  /** Returns the path of a device's group. Each kind of write has its own branch of the tree. */
  String groupPath(String branch, int device) {
    return "root.plant." + branch + ".g" + device / groupSize;
  }

  String path(String branch, int device) {
    return groupPath(branch, device) + ".d" + device % groupSize;
  }

  /** Returns a reading with two decimals between 20 and 81: a slow wave with noise. */
  double reading(int device, int series, int row) {
    return Math.round(5_000 + 3_000 * Math.sin(row / 200.0 + series) + noise(device, series, row) % 100) / 100.0;
  }

  Object value(int device, int series, int row) {
    double reading = reading(device, series, row);
    return switch (types.get(series)) {
      case DOUBLE -> Double.valueOf(reading);
      case FLOAT -> Float.valueOf((float) reading);
      case INT32 -> Integer.valueOf((int) reading);
      case INT64 -> Long.valueOf(7L * row + noise(device, series, row) % 7);
      case BOOLEAN -> Boolean.valueOf(reading > 50);
      default -> "state" + (int) reading / 10;
    };
  }

  private long noise(int device, int series, int row) {
    long bits = ((seed * 1_000_003 + device) * 1_000_003 + series) * 1_000_003 + row;
    for (int round = 0; round < 3; round++) {
      bits = (bits ^ bits >>> 32) * 0x9E3779B97F4A7C15L;
    }
    return bits >>> 33;
  }
}
