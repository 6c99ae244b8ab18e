// Sign-in links with their QR codes, and the list of sessions.

import { button, el, svg } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { copyBox, group } from "./lists.js";
import { confirm, runAction } from "./dialogs.js";
import { me, request } from "./api.js";
import { ago, day } from "./format.js";
import { extend } from "./extensions.js";

// Scanners need dark modules on a light background, so the colors don't follow the theme.
function qrCode(rows) {
  const size = rows.length,
    modules = rows.flatMap((row, y) => row.map((isDark, x) => (isDark ? `M${x} ${y}h1v1h-1z` : "")));
  return svg(
    "svg",
    { class: "qr", viewBox: `0 0 ${size} ${size}`, role: "img", "aria-label": "QR code of the sign-in link" },
    svg("rect", { width: size, height: size, fill: "white" }),
    svg("path", { d: modules.join(""), fill: "black" }),
  );
}

const showSignInLink = (user) =>
  runAction(async () => {
    const { url, qr } = await request("POST", "/ui/links", { user, origin: location.origin });
    confirm(`Sign in as ${user}`, [
      el("p", {}, `Scan the code or open the link within 10 minutes. It works once, so send it only to ${user}.`),
      qrCode(qr),
      copyBox(url),
    ]);
  });

function sessionRow(session, now, showsUser) {
  const device = session.description || "Unknown browser";
  const confirmRevocation = () =>
    confirm(
      session.current ? "Sign out this browser?" : `Sign out ${session.user} on this device?`,
      `${device}. Devices that were signed in from it are signed out too.`,
      "Sign out",
      () => request("DELETE", `/ui/sessions/${encodeURIComponent(session.id)}`),
      "Signed out",
    );
  const details = [
    showsUser && device,
    session.current ? "this browser" : `last active ${ago(now - session.used)}`,
    session.created_by && `link from ${session.created_by}`,
    `expires ${day(session.until)}`,
  ];
  return el(
    "li",
    { class: "row plainly", id: `session-${session.id}` },
    el("b", { class: "name" }, showsUser ? session.user : device),
    el("span", { class: "faint" }, details.filter(Boolean).join(", ")),
    button("Sign out…", confirmRevocation, { "aria-label": `Sign out ${session.user} on ${device}` }),
  );
}

// Lists one user's sessions, or everyone's.
function sessionList(now, user = "") {
  const sessions = liveQuery(`/ui/sessions?user=${encodeURIComponent(user)}`);
  if (!sessions) return null;
  const none = el("li", { class: "none" }, sessions.loadError ?? "No browser is signed in with a link.");
  return group("Sessions", "", sessions.length ? sessions.map((each) => sessionRow(each, now, !user)) : none);
}

extend({
  userMenu: (closeMenu) =>
    me.ends_at > 0 &&
    button("Your sessions", () => {
      closeMenu();
      location.hash = "#/account";
    }),
  userActions: (user) => button("Create a sign-in link", () => showSignInLink(user.name)),
  accountActions: () => button("Sign in on another device", () => showSignInLink(me.name)),
  userSections: sessionList,
});
