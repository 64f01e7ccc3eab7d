// Lists, changes and tests the receivers of alerts. A receiver's URL is a secret, so it is only sent to the node.

import { confirm, labeled, openForm, textInput } from "../dialog.js";
import { make, note } from "../dom.js";
import { SYSTEM_DATABASE, quoteName, quoteString } from "../schema/tables.js";
import { executeUpdate, nodeUrl, records } from "../server.js";

const RECEIVERS_MAX = 1_000;
const URL_EXAMPLES = [
  ["https://example.com/hook", "a webhook"],
  ["mailtos://user:password@smtp.example.com?from=db@example.com&to=ops@example.com", "email"],
  ["ntfys://ntfy.sh/topic", "a phone, with ntfy"],
];

export const listReceivers = (signal) => records("SHOW RECEIVERS", RECEIVERS_MAX, signal, SYSTEM_DATABASE);

/** Sends a test message, and throws if it was not delivered. */
export async function testReceiver(name) {
  await executeUpdate(`TEST RECEIVER ${quoteName(name)}`, SYSTEM_DATABASE);
  note(`A test message was sent to ${name}.`);
}

/** Asks whether to drop a receiver. Calls `done()` once it is gone. */
export function dropReceiver(name, done) {
  confirm(`Drop ${name}?`, "Drop receiver", "Its URL and its grants are lost. This cannot be undone.", () =>
    executeUpdate(`DROP RECEIVER ${quoteName(name)}`, SYSTEM_DATABASE).then(done),
  );
}

/**
 * Asks for a new receiver, or for the URL of an `existing` one, and calls `done(name)` once it is saved. If its test
 * fails, the URL can be corrected.
 */
export function openReceiverForm(done, existing = "") {
  const name = textInput({ required: true, placeholder: "night_shift", value: existing, readOnly: Boolean(existing) });
  const url = textInput({ required: true, autocomplete: "off", autofocus: Boolean(existing) });
  const sendsTest = make("input", { type: "checkbox", checked: true });
  const examples = URL_EXAMPLES.map(([example, use]) => make("li", {}, make("code", {}, example), ` for ${use}`));
  const content = [
    labeled("Name", name),
    labeled("URL", url),
    make("ul", { class: "soft hints" }, examples),
    make("label", { class: "check" }, sendsTest, "Send a test message"),
  ];
  const [title, action] = existing ? [`Change ${existing}`, "Save URL"] : ["New receiver", "Create receiver"];
  openForm(title, action, content, async () => {
    const target = `RECEIVER ${quoteName(name.value)} URL ${quoteString(url.value.trim())}`;
    const address = quoteString(nodeUrl().replace(/\/$/, ""));
    await executeUpdate(
      name.readOnly ? `ALTER ${target}` : `CREATE ${target} WITH (console=${address})`,
      SYSTEM_DATABASE,
    );
    name.readOnly = true;
    try {
      if (sendsTest.checked) await testReceiver(name.value);
    } catch (error) {
      throw new Error(`The receiver is saved, but its test failed: ${error.message}. Correct the URL, or cancel.`);
    } finally {
      done(name.value.toLowerCase());
    }
  });
}
