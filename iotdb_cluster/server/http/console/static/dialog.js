// Modal dialogs with a form.

import { button, fill, make } from "./dom.js";

/** Creates a control with its label above it. */
export const labeled = (label, control, options = {}) => make("label", options, label, control);

export const textInput = (options) => make("input", { spellcheck: false, autocapitalize: "off", ...options });

/** Opens a dialog with a title, and returns it. It is removed when it closes, which a change of the view also does. */
export function openDialog(title, ...content) {
  const closing = new AbortController();
  const dialog = make("dialog", { class: "card", "aria-label": title });
  const close = button("Close", () => dialog.close(), { symbol: "close", bare: true, class: "quiet" });
  // The button comes last, so that the first control of the content gets the focus.
  fill(dialog, make("h1", {}, title), ...content, close);
  dialog.addEventListener("close", () => (dialog.remove(), closing.abort()));
  for (const name of ["popstate", "logout"]) addEventListener(name, () => dialog.close(), { signal: closing.signal });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Opens a dialog with a form. It closes once `save()` has succeeded, and shows the error if that throws. */
export function openForm(title, action, content, save) {
  const failure = make("p", { class: "wrong", role: "alert" });
  const submit = make("button", { class: "main" }, action);
  async function onSubmit(event) {
    event.preventDefault();
    submit.disabled = true;
    fill(failure);
    try {
      await save();
      dialog.close();
    } catch (error) {
      fill(failure, error.message);
      submit.disabled = false;
    }
  }
  const cancel = button("Cancel", () => dialog.close());
  const buttons = make("div", { class: "buttons" }, cancel, submit);
  const dialog = openDialog(title, make("form", { on: { submit: onSubmit } }, content, failure, buttons));
  return dialog;
}
