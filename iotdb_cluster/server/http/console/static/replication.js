// The Links view: the sites that send to this cluster, and the links through which it sends.

import { linkTo } from "./address.js";
import { showCard } from "./cluster/data.js";
import { empty, fill, make } from "./dom.js";
import { age, bytes, countOf, formatSecond, span } from "./formats.js";
import { keepAdminViewCurrent } from "./freshness.js";
import { SYSTEM_DATABASE } from "./schema/tables.js";
import { perMs, records, toMs } from "./server.js";

const POLL_MS = 3_000;
const ROWS_MAX = 10_000;
const STYLES = { CURRENT: "good", FAILING: "bad", SILENT: "bad", HELD: "warn", PAUSED: "warn", CONNECTING: "warn" };

const small = (...children) => make("small", {}, ...children);
const warning = (text) => make("div", { class: "warn" }, text);
const needsAttention = (row) => Boolean(row.error || row.held_deletes || row.gaps);
const troubledFirst = (rows) => rows.toSorted((a, b) => needsAttention(b) - needsAttention(a));

export function showReplication(view) {
  const sitesCard = make("section", { class: "card sites", hidden: true });
  const linksCard = make("section", { class: "card links", hidden: true });
  const none = empty(
    "This cluster has no sites or links",
    make("p", {}, "To collect the tables of other clusters here, run CREATE SITE. To send its own, run CREATE LINK."),
  );
  none.hidden = true;
  let unitsPerMs = 1;
  fill(view, sitesCard, linksCard, none);

  const timeOf = (time) => formatSecond(toMs(time, unitsPerMs));

  const stateCell = ({ state, last_contact: contact, error }) => [
    make("span", { class: STYLES[state] }, state.toLowerCase().replace("_", " ")),
    contact !== null && small(`last contact: ${age(toMs(contact, unitsPerMs))}`),
    error && small(error),
  ];

  const completeCell = ({ complete_until: time, lag_ms: lag, state }) => {
    if (time === null) return state === "DROPPED" ? "–" : "Not yet";
    return [timeOf(time), small(`lag: ${span(Number(lag) / 1000)}`)];
  };

  function heldCell(row) {
    const parts = [
      row.held_deletes > 0 && warning(`Deletion of ${countOf(row.held_deletes, "row")}`),
      row.gaps && warning(`Expired before they were sent: ${row.gaps}`),
      row.expiry_delay_ms > 0 && warning(`Expiry, by ${span(Number(row.expiry_delay_ms) / 1000)}`),
      row.unsent && small(`unsent: ${row.unsent}`),
    ].filter(Boolean);
    return parts.length ? parts : "–";
  }

  const siteCells = (site) => [
    [
      make("b", {}, site.site),
      " → ",
      make("a", { href: linkTo("explore", { database: site.database }) }, site.database),
      small(`${countOf(site.received_rows, "row")} in ${bytes(site.received_bytes)}`),
      site.horizon !== null && small(`protected before ${timeOf(site.horizon)}`),
    ],
    stateCell(site),
    completeCell(site),
    heldCell(site),
  ];

  const linkCells = (link) => [
    [
      make("b", {}, link.table_name === null ? link.database : `${link.database}.${link.table_name}`),
      ` → ${link.link}`,
      small(link.url),
      small(`${countOf(link.sent_rows, "row")} in ${bytes(link.sent_bytes)}`),
    ],
    stateCell(link),
    completeCell(link),
    heldCell(link),
  ];

  function draw(card, title, subject, rows, render) {
    card.hidden = !rows.length;
    showCard(card, {
      title,
      headings: [subject, "State", "Complete until", "Held back"],
      items: troubledFirst(rows),
      render,
      footnote: "The center has all changes that the edge made before “Complete until”. Totals restart with a node.",
    });
  }

  async function load(signal) {
    const list = (subject) => records(`SHOW ${subject}`, ROWS_MAX, signal, SYSTEM_DATABASE);
    const [sites, links] = await Promise.all([list("SITES"), list("LINKS")]);
    unitsPerMs = await perMs();
    none.hidden = sites.length + links.length > 0;
    draw(sitesCard, "Sites that send to this cluster", "Site", sites, siteCells);
    draw(linksCard, "Links from this cluster", "Table and link", links, linkCells);
  }

  const polling = keepAdminViewCurrent(view, "Links are for administrators", load, POLL_MS);
  return { leave: polling.stop };
}
