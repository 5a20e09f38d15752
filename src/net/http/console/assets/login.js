// The login form. It accepts a user of the cluster, or the HTTP token.

import * as api from "./api.js";
import { h } from "./dom.js";
import { banner } from "./widgets.js";

/** Describes the form. `login` holds its state, and `start` receives the new session. */
export function loginForm(login, start, draw) {
  async function submit(event) {
    event.preventDefault();
    const { user, secret } = event.target.elements;
    if (login.usesToken) api.useToken(secret.value.trim());
    else api.usePassword(user.value || "default", secret.value);
    try {
      start(await api.get("session"));
    } catch (error) {
      api.forgetCredentials();
      const wrong = login.usesToken ? "The token is wrong." : "The user or the password is wrong.";
      login.error = error.status === 401 ? wrong : error.message;
      draw();
      secret.select();
    }
  }

  function switchMethod() {
    Object.assign(login, { usesToken: !login.usesToken, error: null });
    draw();
    document.querySelector("input").focus();
  }

  const field = (label, attributes) => h("label", { key: label }, label, h("input", attributes));
  const autocomplete = login.usesToken ? "off" : "current-password";
  const secret = { id: "secret", type: "password", autocomplete };
  const user = { id: "user", placeholder: "default", autocomplete: "username" };
  return h(
    "form.card.login",
    { onsubmit: submit },
    h("h1", "Log in"),
    login.error && banner("bad", { id: "login-error", role: "alert" }, h("p", login.error)),
    !login.usesToken && field("User", { ...user, autocapitalize: "none" }),
    field(login.usesToken ? "HTTP token" : "Password", secret),
    h("button.primary", "Log in"),
    h(
      "button",
      { type: "button", onclick: switchMethod },
      login.usesToken ? "Use a password" : "Use the HTTP token",
    ),
    !isSecureContext && h("p.hint", "This connection is not encrypted."),
  );
}
