// The Clients view: who is connected to any node, and who was refused and why.

import { showCard } from "./cluster/data.js";
import { fill, make } from "./dom.js";
import { age, countOf, number } from "./formats.js";
import { keepAdminViewCurrent } from "./freshness.js";
import { call } from "./server.js";
import { debounce } from "./ticking.js";

const POLL_MS = 5_000;
const REASONS = {
  password: "Wrong login",
  tls_required: "No TLS",
  tls_handshake: "TLS failed",
  limit: "Too many connections",
};

const small = (text) => make("small", {}, text);

const clientCells = ({ client_id: id, user, address, node, interface: port }) => [
  [make("b", {}, id || user || "(not named)"), Boolean(id && user) && small(`as ${user}`)],
  [address, small(`${port}, node ${node}`)],
];

const refusedCells = (client) => [
  ...clientCells(client),
  [make("span", { class: "bad" }, REASONS[client.reason] ?? "Refused"), small(client.message)],
  [age(client.last_ms), small(countOf(client.attempts, "attempt"))],
];

/** Returns the title, items and footnote of the card for the "connected" or "refused" clients, the latest first. */
function listOf(nodes, kind, timeField, footnote) {
  const responding = nodes.filter(({ clients }) => clients);
  const items = responding.flatMap(({ id, clients }) => clients[kind].map((client) => ({ ...client, node: id })));
  const total = responding.reduce((sum, { clients }) => sum + clients[`${kind}_total`], 0);
  return {
    title: `${responding.length < nodes.length ? "At least " : ""}${countOf(total, `${kind} client`)}`,
    items: items.sort((a, b) => b[timeField] - a[timeField]),
    footnote: total > items.length ? `Only ${number(items.length)} are listed: search for the others.` : footnote,
    whenEmpty: footnote,
  };
}

export function showClients(view) {
  const label = "Find a client, user or address";
  const restart = debounce(() => polling.restart());
  const field = make("input", { type: "search", placeholder: label, "aria-label": label, on: { input: restart } });
  const missing = make("div", { class: "warn", hidden: true });
  const refusedCard = make("section", { class: "card refused" });
  const connectedCard = make("section", { class: "card connected" });
  fill(view, field, missing, refusedCard, connectedCard);

  function draw({ nodes }) {
    const failures = nodes
      .filter(({ clients }) => !clients)
      .map(({ id, failure }) => make("p", {}, `The clients of node ${id} are missing: ${failure}.`));
    fill(missing, failures).hidden = !failures.length;
    showCard(refusedCard, {
      ...listOf(nodes, "refused", "last_ms", "In the last day, or since each node started."),
      headings: ["Client", "From", "Reason", "Last attempt"],
      render: refusedCells,
    });
    showCard(connectedCard, {
      ...listOf(nodes, "connected", "since_ms", "HTTP clients have no lasting session, and appear only if refused."),
      headings: ["Client", "From", "Connected"],
      render: (client) => [...clientCells(client), age(client.since_ms)],
    });
  }

  async function load(signal) {
    draw(await call("console/clients", { containing: field.value.trim() }, signal));
  }

  const polling = keepAdminViewCurrent(view, "This list is for administrators", load, POLL_MS);
  return { leave: () => (restart.cancel(), polling.stop()) };
}
