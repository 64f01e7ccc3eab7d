// Reads the sample database with node-postgres. The arguments are the host and the port.
import assert from "node:assert/strict";
import pg from "pg";
import Cursor from "pg-cursor";

const [host, port] = process.argv.slice(2);
const client = new pg.Client({ host, port: Number(port), user: "root", password: "root", database: "plant" });
await client.connect();
const rows = async (text, values) => (await client.query({ text, values, rowMode: "array" })).rows;

const start = new Date("2025-03-01T00:00:00Z");
assert.deepEqual(await rows("SELECT * FROM meters WHERE meter = ANY($1) AND time = $2 AND power > $3", [["m1", 'a"b'], start, 1]), [
  [start, "north", "m1", "A", 1.5, "9007199254740993", 1, 230.5, true, "grün", new Date(2024, 1, 29), Buffer.from([0, 255])],
]);
assert.deepEqual(await rows("SELECT array_agg(DISTINCT site ORDER BY site) FROM meters"), [[["north", "south"]]]);
assert.deepEqual(
  await rows("SELECT column_name FROM information_schema.columns WHERE table_name = $1 ORDER BY ordinal_position", ["pumps"]),
  [["time"], ["pump"], ["flow"]],
);

for (const [site, count] of [["north", "3"], ["south", "1"]]) {
  const prepared = { name: "by_site", text: "SELECT count(*) FROM meters WHERE site = $1", values: [site] };
  assert.deepEqual((await client.query(prepared)).rows, [{ count }]);
}
await assert.rejects(rows("SELECT * FROM missing"), { code: "42P01" });

const cursor = client.query(new Cursor("SELECT power FROM meters ORDER BY 1"));
for (const page of [[1.5, 2.5, 4.5], [8.5], []]) {
  assert.deepEqual((await cursor.read(3)).map((row) => row.power), page);
}
await cursor.close();
await client.end();
console.log("node-postgres passed");
