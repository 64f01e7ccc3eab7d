// Writes the table `written` with node-postgres. The arguments are the host and the port.
import assert from "node:assert/strict";
import pg from "pg";

const [host, port] = process.argv.slice(2);
const client = new pg.Client({ host, port: Number(port), user: "root", password: "root", database: "plant" });
await client.connect();

const text = "INSERT INTO written VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";
const time = (row) => new Date(Date.parse("2025-03-30T00:59:59.500Z") + 7 * row);
async function insert(unit, name) {
  for (let row = 0; row < 50; row++) {
    const numbers = [row % 5 ? -row : null, 2n ** 62n + BigInt(row), row / 7, [NaN, Infinity, 1e-7, row / 3][row % 4]];
    const others = [row % 2 === 0, [null, "", "grün's \\ \n", { a: 1 }][row % 4], new Date(2024, 1, 29 + row), Buffer.from([0, row])];
    const result = await client.query({ name, text, values: [time(row), unit, ...numbers, ...others, time(-row)] });
    assert.deepEqual([result.command, result.rowCount], ["INSERT", 1]);
  }
}

await insert("autocommit");
for (const end of ["COMMIT", "ROLLBACK"]) {
  await client.query("BEGIN");
  await insert(end, "prepared");
  await client.query(end);
}
const upsert = `INSERT INTO written (time, unit, d) VALUES ($1, $2, $3), (to_timestamp($4 / 1000.0), $2, $3)
  ON CONFLICT (time, unit) DO UPDATE SET d = excluded.d`;
assert.equal((await client.query(upsert, [time(1), "COMMIT", 2.5, 1700000000000])).rowCount, 2);
await assert.rejects(client.query("INSERT INTO written (time, n) VALUES ($1, $2)", [time(0), 1.5]), { code: "22P02" });
await client.end();
