// The card that says whether the cluster needs attention. It runs the checks of `iotdb doctor`, so the two agree.

import { button, fill, make } from "../dom.js";
import { countOf } from "../formats.js";
import { call, withTimeout } from "../server.js";
import { adviceOn } from "./advice.js";

// A check writes to the disk of each node, so it is repeated more slowly than the rest of the page.
const CHECK_MS = 60_000;
const PROBLEM_CHECK_MS = 15_000;

const adviceList = (advice) =>
  advice.length > 0 &&
  make(
    "ul",
    { class: "advice" },
    advice.map((item) =>
      make("li", { class: item.bad ? "bad" : "warn" }, make("b", {}, `${item.what}.`), " ", item.todo),
    ),
  );

/** Returns the parts of the overview whose change makes the last check outdated. */
const signatureOf = ({ nodes, findings, warnings }) =>
  JSON.stringify([nodes.map(({ state }) => state), findings.length, warnings.length]);
const rejectedCount = ({ rejected }) => rejected.reduce((sum, { requests }) => sum + requests, 0);

export class Verdict {
  cluster = null; // the latest overview, or null while the card shows something else
  checked = null; // { findings, at, signature, rejected } of the last check
  isChecking = false;

  constructor(parent) {
    this.parent = parent;
  }

  /** Shows the verdict for a new overview, and checks again if that is due. */
  show(cluster, signal) {
    Object.assign(this, { cluster, signal });
    if (this.isOutdated()) this.check();
    this.draw();
  }

  /** Leaves the card to the caller until the next `show`. */
  suspend() {
    this.cluster = this.checked = null;
  }

  isOutdated() {
    const { checked, cluster } = this;
    if (checked?.signature !== signatureOf(cluster)) return true;
    const isSuspect = checked.findings.some(({ wrong }) => wrong) || checked.rejected !== rejectedCount(cluster);
    return Date.now() - checked.at > (isSuspect ? PROBLEM_CHECK_MS : CHECK_MS);
  }

  async check() {
    if (this.isChecking) return;
    this.isChecking = true;
    const state = { signature: signatureOf(this.cluster), rejected: rejectedCount(this.cluster) };
    const findings = await withTimeout((signal) => call("console/checkup", {}, signal), this.signal).then(
      (response) => response.findings,
      (error) => [{ wrong: true, what: `The checks failed: ${error.message}`, do: "Run iotdb doctor." }],
    );
    this.checked = { ...state, findings, at: Date.now() };
    this.isChecking = false;
    if (this.cluster) this.draw();
  }

  draw() {
    const { cluster, checked } = this;
    const { issues, suggestions } = adviceOn(cluster, checked?.findings ?? []);
    const isKnown = checked?.signature === signatureOf(cluster);
    const worst = issues.some(({ bad }) => bad) ? "bad" : issues.length ? "warn" : isKnown ? "good" : "";
    const withoutIssues = isKnown ? "The cluster is healthy" : "Checking the cluster ...";
    const title = issues.length ? `${countOf(issues.length, "issue")} to review` : withoutIssues;
    const replicas = `${worst === "good" ? "" : "configured for "}${countOf(cluster.replication, "replica")}`;
    const facts = `${countOf(cluster.nodes.length, "node")}, ${replicas} of all data`;
    const again = button("Check again", () => (this.check(), this.draw()), {
      title: "run the checks of iotdb doctor now",
      disabled: this.isChecking,
    });
    this.parent.className = `verdict card ${worst}`;
    fill(
      this.parent,
      make("h1", {}, make("span", { class: "dot" }), title, make("span", { class: "gap" }), again),
      make("p", { class: "soft" }, worst === "good" && !suggestions.length ? `${facts}. No action is needed.` : facts),
      adviceList(issues),
      suggestions.length > 0 && make("p", { class: "soft" }, countOf(suggestions.length, "suggestion")),
      adviceList(suggestions),
    );
  }
}
