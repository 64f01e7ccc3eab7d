// The login page.

import { fill, make } from "./dom.js";
import { RequestError, login, loginRules } from "./server.js";

const heading = () => [
  make("img", { src: "icon.svg", alt: "", width: 40, height: 40 }),
  make("h1", {}, "IoTDB console"),
];

/** Explains why there is no login form on a connection that would expose the password. */
export function showTlsRequired(view, { has_tls: hasTls }) {
  const secure = `https://${location.hostname}:${location.port || 80}${location.pathname}${location.hash}`;
  const remedy = hasTls
    ? make("a", { href: secure, class: "button main" }, "Continue with HTTPS")
    : make("p", { class: "soft" }, "An administrator must set rpc_tls_certificate, or else web_plain_passwords.");
  const cause = make("p", {}, "The connection to the node is not encrypted, so others could read your password.");
  fill(view, make("div", { class: "login card" }, heading(), cause, remedy));
}

export function showLogin(view, onLogin) {
  const name = make("input", {
    name: "user",
    autocomplete: "username",
    required: true,
    autocapitalize: "none",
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
    heading(),
    make("p", { class: "soft" }, "Log in as a database user."),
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
      const rules = await loginRules(); // they may have changed while the form was open
      if (!rules.accepts_passwords) return showTlsRequired(view, rules);
      await login(name.value, password.value);
    } catch (error) {
      errorText.textContent = loginFailure(error);
      submitButton.disabled = false;
      password.select();
      return;
    }
    onLogin();
  }
  fill(view, form);
  name.focus();
}

/** Returns the text for a failed login. The node explains any refusal other than that of a wrong password. */
function loginFailure(error) {
  if (!(error instanceof RequestError && error.status === 401)) return `${error.message}.`;
  const reason = error.message.replace("WRONG_LOGIN_PASSWORD: ", "");
  return reason === "Authentication failed." ? "Incorrect user name or password." : reason;
}
