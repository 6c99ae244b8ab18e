// Dashboard entry point: routes URLs to pages and detail panels, and renders again when the cluster state changes.

import { button, byId, icon, el, statusIcon, patch } from "./dom.js";
import { create } from "./create.js";
import { overview } from "./overview.js";
import * as panel from "./panel.js";
import { accountPage, usersPage } from "./users.js";
import { data, jobs, nodes, secretsPage } from "./views.js";
import { followLink, isLink, promptForCredential, signInPage, signOut } from "./sign_in.js";
import * as api from "./api.js";
import { extendTable, renderExtensions } from "./extensions.js";
import { discardAllDrafts } from "./drafts.js";
import { evictUnused, refresh } from "./query_cache.js";

const PAGES = extendTable("page", {
  "": { icon: "now", label: "Overview", render: overview },
  jobs: { icon: "jobs", label: "Jobs", render: jobs },
  data: { icon: "data", label: "Storage", render: data },
  secrets: { icon: "lock", label: "Secrets", render: secretsPage },
  nodes: { icon: "nodes", label: "Nodes", render: nodes },
  people: { icon: "people", label: "Users", render: usersPage },
  account: { icon: "people", label: "", render: accountPage }, // opened from the user menu
});
const NAVIGATION = Object.entries(PAGES).filter(([, { label }]) => label);
const PRESS_MS = 2000;
const RETRY_MS = 2000;
const STREAM_TIMEOUT_MS = 13_000; // an event is due every five seconds, and can wait for three reads from the leader
let state = null,
  currentPage = null,
  streamController = null,
  pressedAt = -Infinity,
  lastEventAt = 0;

const route = () => location.hash.replace(/^#\/?/, "").split("?")[0].split("/").map(decodeURIComponent);

// -- Rendering

function renderNav(page) {
  patch(
    byId("places"),
    NAVIGATION.map(([key, { icon: iconName, label }]) =>
      el(
        "a",
        { id: `place-${key}`, href: `#/${key}`, "aria-current": key === page && "page" },
        icon(iconName),
        label,
        state.pages[key] && statusIcon(state.pages[key]),
      ),
    ),
  );
}

function renderTitle(current) {
  const verdict = byId("connection-error").hidden ? current.verdict : { standing: "warn", text: "Disconnected" };
  document.title = `${{ bad: "✗ ", warn: "! " }[verdict.standing] ?? ""}${verdict.text} – swarmbus`;
  if (byId("health-status").textContent !== verdict.text) byId("health-status").textContent = verdict.text;
}

function render() {
  if (!state || performance.now() - pressedAt < PRESS_MS) return; // don't move an element during a click
  const parts = route(),
    [first] = parts,
    focusedId = document.activeElement?.id,
    isDetail = panel.isKind(first);
  const page = isDetail
    ? panel.parentPageOf(parts, state)
    : first === "new" || Object.hasOwn(PAGES, first)
      ? first
      : "";
  renderTitle(state);
  renderNav(page);
  const target = first === "new" ? location.hash : page;
  if (currentPage !== target) {
    currentPage = target;
    byId("place").replaceChildren(...(first === "new" ? [create(parts.slice(1), state)] : []));
    byId("main").scrollTop = 0;
  }
  if (first !== "new") patch(byId("place"), PAGES[page].render(state));
  if (isDetail) panel.open(parts, state, focusedId);
  else panel.close();
  document.body.classList.toggle("beside", isDetail);
  if (focusedId && document.activeElement === document.body) byId(focusedId)?.focus({ preventScroll: true });
  evictUnused();
}

// -- Pointer and keyboard input

document.addEventListener("pointerdown", () => {
  pressedAt = performance.now();
});
for (const end of ["pointerup", "pointercancel"]) {
  document.addEventListener(end, () =>
    setTimeout(() => {
      pressedAt = -Infinity;
      render();
    }),
  );
}

const STEPS = { ArrowDown: 1, ArrowUp: -1 };
const isSlashShortcutEnabled = () => localStorage.getItem("slash") !== "off";
document.addEventListener("keydown", (event) => {
  if (event.defaultPrevented || document.querySelector("dialog[open], :popover-open")) return;
  const { key, target } = event,
    filter = byId("filter"),
    isTyping = target.matches("input, textarea, select, .terminal *");
  if (key === "Escape") {
    if (target === filter && filter.value) {
      filter.value = "";
      render();
    } else if (!byId("panel").hidden && (!isTyping || target === filter)) byId("close").click();
  } else if (key === "/" && !isTyping && filter && isSlashShortcutEnabled()) {
    event.preventDefault();
    filter.focus();
  } else if (STEPS[key] && target.matches?.(".name")) {
    // Arrow keys move the focus between rows.
    const rows = [...target.closest("main, aside").querySelectorAll(".name[href]")],
      next = rows[rows.indexOf(target) + STEPS[key]];
    if (!next) return;
    event.preventDefault();
    next.focus();
  }
});
addEventListener("draw", render);
addEventListener("hashchange", () => (isLink() ? followLink().then(reloadAll) : render()));
addEventListener("storage", ({ key }) => key === api.TOKEN_KEY && reloadAll()); // another tab has signed in or out

// -- User menu and sign-in

function renderUserMenu() {
  const { me } = api,
    slash = el("input", { type: "checkbox", id: "slash", checked: isSlashShortcutEnabled() });
  slash.onchange = () => localStorage.setItem("slash", slash.checked ? "on" : "off");
  const list = el(
    "div",
    { class: "menu", id: "mine", popover: "auto" },
    el("label", { class: "check" }, slash, "Use / to focus the filter"),
    renderExtensions("userMenu", () => list.hidePopover()),
    api.isSignedIn() && button("Sign out", () => signOut().then(discardAllDrafts).then(reloadAll)),
  );
  const opener = { type: "button", class: "plain", popovertarget: "mine", id: "who-am-i" };
  const userButton = me.role
    ? el("button", { ...opener, "aria-label": `${me.name}: user menu` }, icon("people"), el("span", {}, me.name))
    : api.site.accepts_credential && button("Sign in", signIn, { class: "first", id: "sign" });
  byId("me").replaceChildren(...[userButton, me.role && list].filter(Boolean));
}

const signIn = () => promptForCredential(reloadAll);

function reloadAll() {
  // Access to values and logs depends on the user, so fetch and render everything again.
  currentPage = null;
  panel.reset();
  renderUserMenu();
  render();
  streamController?.abort();
}

// -- State stream

function showConnectionError(text) {
  const banner = byId("connection-error");
  banner.textContent = text && state ? `${text} Showing the last known state.` : text;
  banner.hidden = !text;
  if (text && state) renderTitle(state);
  if (text === api.STOPPED) refresh(); // the commands that it ran now have an unknown outcome
  if (text && !state) byId("place").replaceChildren();
}

// Removes the cluster's state from the page, because the user has signed out or their credential is no longer valid.
function showSignInPrompt(reason) {
  state = null;
  currentPage = null;
  panel.close();
  document.body.classList.remove("beside");
  document.title = "Sign in – swarmbus";
  byId("health-status").textContent = "";
  byId("places").replaceChildren();
  showConnectionError(api.isSignedIn() && !api.hasSession() ? reason : "");
  patch(byId("place"), signInPage());
}

async function describeLostStream() {
  if (!api.site.is_local) return "The node is not responding. Reconnecting…";
  return (await api.loadSite()) ? "The connection to the cluster is lost. Reconnecting…" : api.STOPPED;
}

async function listen() {
  await (isLink() ? followLink() : api.loadSite());
  while (true) {
    streamController = new AbortController();
    const { signal } = streamController;
    const { role, name } = api.me;
    api
      .loadCurrentUser()
      .catch(() => {})
      .then(() => {
        if (name && name !== api.me.name) {
          discardAllDrafts();
          currentPage = null;
          panel.reset();
        }
        if (!role && api.me.role && !byId("place").querySelector("form")) currentPage = null; // a form needs a role
        renderUserMenu();
        render();
      });
    try {
      for await (const part of api.events("/ui/pictures?use-tasks=false", signal)) {
        lastEventAt = performance.now();
        showConnectionError("");
        state = { ...state, ...part };
        refresh();
      }
      if (signal.aborted) continue;
      showConnectionError(await describeLostStream());
    } catch (error) {
      if (error.cause === 401) showSignInPrompt(error.message);
      else showConnectionError(error.message); // the node is a worker, or the cluster is unavailable
    }
    if (signal.aborted) continue;
    await new Promise((done) => {
      setTimeout(done, RETRY_MS);
      signal.addEventListener("abort", done); // the user has signed in
    });
  }
}
setInterval(() => {
  if (!state || performance.now() - lastEventAt < STREAM_TIMEOUT_MS) return;
  showConnectionError("No updates received from the node. Reconnecting…");
  lastEventAt = performance.now();
  streamController.abort();
}, 1000);
listen();
