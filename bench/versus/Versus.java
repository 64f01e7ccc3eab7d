import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.iotdb.session.Session;
import org.apache.tsfile.write.record.Tablet;
import org.apache.tsfile.write.schema.IMeasurementSchema;
import org.apache.tsfile.write.schema.MeasurementSchema;

/**
 * The benchmark's client. Each instance has a stock session, and writes one group of devices.
 *
 * <p>Arguments: PORT SESSIONS GROUP_SIZE SERIES SEED. For each input line "NAME COUNT", all sessions make that many
 * calls, and the program prints "done". A failed call or a wrong result ends it with exit code 1.
 */
public final class Versus {
  private static final String QUERIED_BRANCH = "tablet_100";
  private static final long QUERY_TIMEOUT_MS = 600_000; // the first queries of a JVM are slow on a busy machine

  private final Plant plant;
  private final Session session;
  private final Queries queries;
  private final Random random;
  private final int firstDevice;
  private final int deviceCount;
  private final Map<String, Integer> writtenRows = new HashMap<>(); // of the whole group, by branch

  private Versus(Plant plant, int port, int group, int groupCount, long seed) throws Exception {
    this.plant = plant;
    session = new Session.Builder().host("127.0.0.1").port(port).enableAutoFetch(false).build();
    session.open();
    session.setQueryTimeout(QUERY_TIMEOUT_MS);
    queries = new Queries(plant, session);
    random = new Random(seed);
    firstDevice = group * plant.groupSize;
    deviceCount = groupCount * plant.groupSize;
  }

  private void call(String name) throws Exception {
    switch (name) {
      case "tablet_100" -> insertTablet(name, 100);
      case "tablet_10" -> insertTablet(name, 10);
      case "record" -> insertRecord(name);
      case "records" -> insertRecords(name);
      case "any_query" -> call(Queries.NAMES.get(random.nextInt(Queries.NAMES.size())));
      case "flush" -> {
        if (firstDevice == 0) {
          session.executeNonQueryStatement("FLUSH");
        }
      }
      case "verify" -> {
        for (String branch : writtenRows.keySet()) {
          queries.verify(branch, firstDevice + random.nextInt(plant.groupSize), rowsPerDevice(branch));
        }
      }
      default -> queries.run(name, QUERIED_BRANCH, random.nextInt(deviceCount), rowsPerDevice(QUERIED_BRANCH), random);
    }
  }

  private int rowsPerDevice(String branch) {
    return writtenRows.get(branch) / plant.groupSize;
  }

  /** Counts a write of this many rows, and returns the number of earlier writes to its branch. */
  private int nextWrite(String branch, int rows) {
    return writtenRows.merge(branch, rows, Integer::sum) / rows - 1;
  }

  private void insertTablet(String branch, int rows) throws Exception {
    int write = nextWrite(branch, rows);
    int device = firstDevice + write % plant.groupSize;
    int firstRow = write / plant.groupSize * rows;
    List<IMeasurementSchema> schema = new ArrayList<>();
    for (int series = 0; series < plant.names.size(); series++) {
      schema.add(new MeasurementSchema(plant.names.get(series), plant.types.get(series)));
    }
    Tablet tablet = new Tablet(plant.path(branch, device), schema, rows);
    for (int index = 0; index < rows; index++) {
      tablet.addTimestamp(index, Plant.time(firstRow + index));
      for (int series = 0; series < schema.size(); series++) {
        tablet.addValue(plant.names.get(series), index, plant.value(device, series, firstRow + index));
      }
    }
    session.insertAlignedTablet(tablet, true);
  }

  private void insertRecord(String branch) throws Exception {
    int write = nextWrite(branch, 1);
    int device = firstDevice + write % plant.groupSize;
    int row = write / plant.groupSize;
    session.insertAlignedRecord(
        plant.path(branch, device), Plant.time(row), plant.names, plant.types, values(device, row));
  }

  private void insertRecords(String branch) throws Exception {
    int count = plant.groupSize;
    int row = nextWrite(branch, count);
    List<String> paths = new ArrayList<>();
    List<List<Object>> records = new ArrayList<>();
    for (int device = firstDevice; device < firstDevice + count; device++) {
      paths.add(plant.path(branch, device));
      records.add(values(device, row));
    }
    session.insertAlignedRecords(
        paths,
        Collections.nCopies(count, Plant.time(row)),
        Collections.nCopies(count, plant.names),
        Collections.nCopies(count, plant.types),
        records);
  }

  private List<Object> values(int device, int row) {
    List<Object> values = new ArrayList<>();
    for (int series = 0; series < plant.names.size(); series++) {
      values.add(plant.value(device, series, row));
    }
    return values;
  }

  private static void runCommands(List<Versus> clients) throws Exception {
    ExecutorService threads = Executors.newFixedThreadPool(clients.size());
    for (Scanner commands = new Scanner(System.in); commands.hasNext(); System.out.println("done")) {
      String name = commands.next();
      int count = commands.nextInt();
      List<Future<?>> outcomes = new ArrayList<>();
      for (Versus client : clients) {
        outcomes.add(threads.submit(() -> {
          for (int made = 0; made < count; made++) {
            client.call(name);
          }
          return null;
        }));
      }
      for (Future<?> outcome : outcomes) {
        outcome.get();
      }
    }
  }

  public static void main(String[] arguments) {
    int sessions = Integer.parseInt(arguments[1]);
    Random seeds = new Random(Long.parseLong(arguments[4]));
    Plant plant = new Plant(Integer.parseInt(arguments[2]), Integer.parseInt(arguments[3]), seeds.nextLong());
    try {
      List<Versus> clients = new ArrayList<>();
      for (int group = 0; group < sessions; group++) {
        clients.add(new Versus(plant, Integer.parseInt(arguments[0]), group, sessions, seeds.nextLong()));
      }
      runCommands(clients);
    } catch (Exception error) {
      error.printStackTrace();
      System.exit(1);
    }
    System.exit(0); // the pool's threads would keep the program alive
  }
}
