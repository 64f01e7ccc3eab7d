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

/**
 * Opens a dialog with a form. It closes once `save()` has succeeded, and shows the error if that throws. It cannot be
 * cancelled meanwhile, because the node would still save.
 */
export function openForm(title, action, content, save) {
  const failure = make("p", { class: "wrong", role: "alert" });
  // The second half of the double click that has opened the dialog must not answer it.
  const click = (event) => event.detail > 1 && event.preventDefault();
  const submit = make("button", { class: "main", on: { click } }, action);
  function setSaving(isSaving) {
    for (const control of [submit, cancel, dialog.lastElementChild]) control.disabled = isSaving;
  }
  async function onSubmit(event) {
    event.preventDefault();
    setSaving(true);
    fill(failure);
    try {
      await save();
      dialog.close();
    } catch (error) {
      fill(failure, error.message);
      setSaving(false);
    }
  }
  const cancel = button("Cancel", (event) => event.detail < 2 && dialog.close());
  const buttons = make("div", { class: "buttons" }, cancel, submit);
  const dialog = openDialog(title, make("form", { on: { submit: onSubmit } }, content, failure, buttons));
  dialog.addEventListener("cancel", (event) => submit.disabled && event.preventDefault());
  return dialog;
}

/** Asks before `act()` does something that cannot be undone. Cancel has the focus. */
export function confirm(title, action, text, act) {
  openForm(title, action, make("p", {}, text), act).querySelector(".main").classList.add("danger");
}
