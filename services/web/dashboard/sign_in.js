// Signing in with a link or a pasted credential, signing out, and the page that asks for either.

import { button, byId, el, withInlineCode } from "./dom.js";
import { title } from "./lists.js";
import { toast } from "./dialogs.js";
import * as api from "./api.js";

const LINK = /^#\/login\/(.*)$/;
const LOCAL_HINT = "Press Enter in the terminal that runs `swarmctl dashboard`, and open the link that it prints.";
const LINK_HINT = "Run `swarmctl dashboard link` to get a sign-in link, or ask an admin for one.";
const PASTE_HINT = " If you have a credential, select Sign in and paste it.";
let linkError = null;

export const isLink = () => LINK.test(location.hash);

// Removes the code from the address bar and the history at once, and then signs in with it.
export async function followLink() {
  const [, code] = LINK.exec(location.hash);
  history.replaceState(null, "", "#/");
  await api.loadSite();
  let isSignInRequired = false;
  await api.loadCurrentUser().catch(() => {
    isSignInRequired = true;
  });
  // All links of a local dashboard are for the same user.
  if (api.me.role && !api.site.is_local && !(await confirmReplacement())) return;
  try {
    await api.redeem(code);
    linkError = null;
  } catch (error) {
    if (isSignInRequired) linkError = error;
    else if (!api.site.is_local) toast(`Cannot sign in: ${error.message}`);
    return;
  }
  await api.loadCurrentUser().catch(() => {}); // the state stream reports the error
  if (api.me.role && !api.site.is_local) toast(`Signed in as ${api.me.name}`);
}

// Asks before the link is used, so that someone else's link stays valid if the user declines.
function confirmReplacement() {
  const dialog = byId("dialog");
  dialog.returnValue = "";
  dialog.replaceChildren(
    el("h2", { id: "dialog-title" }, "Use this sign-in link?"),
    el("p", {}, `You are signed in as ${api.me.name}. The link switches this browser to the link's user.`),
    el(
      "div",
      { class: "do" },
      button("Cancel", () => dialog.close()),
      button("Use link", () => dialog.close("use"), { class: "first" }),
    ),
  );
  dialog.showModal();
  return new Promise((done) => dialog.addEventListener("close", () => done(dialog.returnValue === "use"), { once: true }));
}

export function signInPage() {
  const page = (heading, text) => title("", heading, withInlineCode(text));
  const hint = api.site.is_local ? LOCAL_HINT : LINK_HINT + (api.site.accepts_credential ? PASTE_HINT : "");
  if (linkError?.cause === 401) return page("This link has expired or was already used", hint);
  if (linkError) return page("Sign-in failed", `${linkError.message.replace(/[.…]$/, "")}. Open the link again.`);
  return page(api.hasSession() ? "Your session has ended" : "Sign in to view this cluster", hint);
}

export function promptForCredential(onSignedIn) {
  const dialog = byId("dialog"),
    token = el("input", { type: "password", id: "token", autocomplete: "off", required: true });
  const errorText = el("p", { class: "bad", role: "alert" });
  const nodeToken = api.site.has_node_token ? ", or the token from `--http-token-file`" : "";
  const form = el(
    "form",
    { method: "dialog" },
    el("h2", { id: "dialog-title" }, "Sign in"),
    el(
      "p",
      {},
      withInlineCode(
        `Paste the contents of your credential file${nodeToken}. ` +
          "Only its token is sent, and it is stored only for this tab.",
      ),
    ),
    el("label", {}, "Token", token),
    errorText,
    el(
      "div",
      { class: "do" },
      button("Cancel", () => dialog.close()),
      el("button", { class: "first" }, "Sign in"),
    ),
  );
  form.onsubmit = async (event) => {
    event.preventDefault();
    try {
      const succeeded = await api.signIn(token.value);
      token.value = "";
      errorText.textContent = succeeded ? "" : "Invalid token.";
      if (!succeeded) return;
      linkError = null;
      dialog.close();
      onSignedIn();
    } catch (error) {
      errorText.textContent = error.message;
    }
  };
  dialog.replaceChildren(form);
  dialog.showModal();
}

export async function signOut() {
  const isRevoked = await api.signOut();
  linkError = null;
  await api.loadCurrentUser().catch(() => {}); // fails on a listener that rejects anonymous requests
  toast(isRevoked ? "Signed out" : "Signed out of this browser, but the session could not be revoked");
}
