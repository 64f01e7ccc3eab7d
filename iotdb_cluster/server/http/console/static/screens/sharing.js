// The dialogs that create, resume and revoke the link of a screen.

import { confirm, openDialog, openForm, textInput } from "../dialog.js";
import { button, make, note } from "../dom.js";
import { createLink, resumeLink, revokeLink } from "./saved.js";

const LOCAL_HOST = /^(?:127\.|localhost$|\[::1\]$)/;

function showLink(screen, link) {
  const field = textInput({ value: link, readOnly: true, "aria-label": "Link", on: { focus: () => field.select() } });
  const status = make("span", { class: "soft", role: "status" });
  async function copy() {
    try {
      await navigator.clipboard.writeText(link);
      status.textContent = "Link copied.";
    } catch {
      field.focus();
      status.textContent = "The browser denied clipboard access. Copy the selected text.";
    }
  }
  const open = make("a", { class: "button", href: link, target: "_blank", rel: "noopener" }, "Open");
  const local = "This address works only on this machine. For a display elsewhere, use the node's https address in it.";
  openDialog(
    `The link of ${screen.name}`,
    make("p", {}, "Copy it now: it is shown only once. Make it the start page of the display."),
    field,
    LOCAL_HOST.test(location.hostname) && make("p", { class: "soft" }, local),
    make("div", { class: "buttons" }, status, open, button("Copy link", copy, { symbol: "link", class: "main" })),
  );
}

/** Asks whether to create a link, and shows it. Calls `done()` once it exists. */
export function openSharing(screen, done) {
  const reach =
    `Whoever has the link sees this screen without a login. It can read only the charts' devices, fields and ranges ` +
    `and those devices' episodes, as far as ${screen.owner} may, and change nothing.`;
  const content = [
    make("p", {}, reach),
    screen.sharedAt !== null && make("p", { class: "warn" }, "The current link stops working, on every display."),
  ];
  openForm(`Share ${screen.name}`, "Create link", content, async () => {
    showLink(screen, await createLink(screen));
    done();
  });
}

/** Asks whether to resume a link that a restore has paused. Calls `done()` once it works again. */
export function openResuming(screen, done) {
  const text = "The link of the backup works again. If it was revoked after the backup, make a new link instead.";
  openForm(`Resume the link of ${screen.name}?`, "Resume link", make("p", {}, text), async () => {
    await resumeLink(screen);
    note("The link was resumed.");
    done();
  });
}

/** Asks whether to revoke the link. Calls `done()` once it is revoked. */
export function openRevoking(screen, done) {
  const text = "Every display that has it stops showing the screen. This cannot be undone.";
  confirm(`Revoke the link of ${screen.name}?`, "Revoke link", text, async () => {
    await revokeLink(screen);
    note("The link was revoked.");
    done();
  });
}
