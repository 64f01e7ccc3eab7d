// The login page.

import { fill, make } from "./dom.js";
import { RequestError, login } from "./server.js";

export function showLogin(view, onLogin) {
  const name = make("input", {
    name: "user",
    autocomplete: "username",
    required: true,
    value: "root",
    spellcheck: false,
  });
  const password = make("input", {
    name: "password",
    type: "password",
    autocomplete: "current-password",
    required: true,
  });
  const errorText = make("p", { class: "wrong", role: "alert" });
  const submitButton = make("button", { type: "submit", class: "main" }, "Log in");
  const form = make(
    "form",
    { class: "login card", on: { submit: onSubmit } },
    make("img", { src: "icon.svg", alt: "", width: 40, height: 40 }),
    make("h1", {}, "IoTDB console"),
    make("p", { class: "soft" }, "Log in as a database user. A new cluster has the user root with the password root."),
    make("label", {}, "User", name),
    make("label", {}, "Password", password),
    errorText,
    submitButton,
  );
  async function onSubmit(event) {
    event.preventDefault();
    submitButton.disabled = true;
    errorText.textContent = "";
    try {
      await login(name.value, password.value);
    } catch (error) {
      errorText.textContent =
        error instanceof RequestError && error.status === 401
          ? "Incorrect user name or password."
          : `${error.message}.`;
      submitButton.disabled = false;
      password.select();
      return;
    }
    onLogin();
  }
  fill(view, form);
  password.focus();
}
