// The Users page, and the page of the user's own account.

import { button, field, el, withInlineCode } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { copyBox, group, menu, title } from "./lists.js";
import { confirm, submitHandler } from "./dialogs.js";
import { request, hasRole, me } from "./api.js";
import { ago, day, formatDuration } from "./format.js";
import { renderExtensions } from "./extensions.js";

const ROLE_DESCRIPTIONS = {
  viewer: "read-only access (values hidden)",
  operator: "access to create and update services",
  admin: "full access",
};
const LIFETIMES = [
  ["8 hours", 1 / 3],
  ["90 days", 90],
  ["1 year", 365],
];
const SOON_S = 7 * 86400;
let newCredential = null; // the most recent credential, shown until the user leaves the page
addEventListener("hashchange", () => {
  newCredential = null;
});

const option = (value, text, selected) => el("option", { value, selected }, text);
const stackScope = (stacks) => (stacks.length ? ` in ${stacks.join(", ")}` : "");

const userPath = (user) => `/ui/people/${encodeURIComponent(user.name)}`;
const splitStacks = (text) => text.split(/[\s,]+/).filter(Boolean);

const accessFields = (user) => [
  field(
    "Role",
    el(
      "select",
      { name: "role" },
      Object.entries(ROLE_DESCRIPTIONS).map(([role, text]) => option(role, `${role}: ${text}`, role === user?.role)),
    ),
  ),
  field(
    "Stacks",
    el("input", { name: "stacks", autocomplete: "off", placeholder: "all", value: user?.stacks.join(", ") }),
  ),
];

const lifetimeField = () =>
  field(
    "Expires after",
    el(
      "select",
      { name: "days" },
      LIFETIMES.map(([text, days]) => option(days, text, days === 90)),
    ),
  );

// Shows a confirmation with fields, and passes their values to `work`.
function confirmWithFields(question, effect, fields, verb, work, successText) {
  const form = el("form", { onsubmit: (event) => event.preventDefault() }, fields);
  const action = () => work(Object.fromEntries(new FormData(form)));
  confirm(question, [el("p", {}, effect), form], verb, action, successText);
}

const changeAccess = (user) =>
  confirmWithFields(
    `Change access for ${user.name}?`,
    user.name === me.name
      ? "This is your own user. Without the admin role, you cannot change it back."
      : "The change applies to every new request. Their credential and sessions stay valid.",
    accessFields(user),
    "Change",
    async ({ role, stacks }) => {
      await request("POST", userPath(user), { role, stacks: splitStacks(stacks), version: user.version });
      if (user.name === me.name) location.reload();
    },
    `Changed access for ${user.name}`,
  );

const renewCredential = (user) =>
  confirmWithFields(
    `Renew the credential of ${user.name}?`,
    "Their current credential stops working, and they are signed out everywhere.",
    lifetimeField(),
    "Renew",
    async ({ days }) => {
      const body = { days: Number(days), version: user.version };
      const renewed = { name: user.name, ...(await request("POST", `${userPath(user)}/renew`, body)) };
      // A dialog stays open even if this has signed out the current user.
      confirm(`Credentials for ${user.name}`, credentialDetails(renewed));
    },
  );

function userRow(user, now) {
  const confirmRemoval = () =>
    confirm(
      `Revoke access for ${user.name}?`,
      "Access is revoked immediately on all managers.",
      "Revoke",
      () => request("DELETE", userPath(user)),
      `Revoked access for ${user.name}`,
    );
  const isExpired = user.until <= now,
    seen = user.used ? `, last active ${ago(now - user.used)}` : "";
  return el(
    "li",
    { class: "row plainly" },
    el("b", { class: "name" }, user.name),
    el("span", { class: "faint" }, `${ROLE_DESCRIPTIONS[user.role]}${stackScope(user.stacks)}${seen}`),
    el("span", { class: `when ${isExpired ? "bad" : ""}` }, isExpired ? "expired" : `expires ${day(user.until)}`),
    el(
      "span",
      { class: "both-acts" },
      menu(
        `Actions for ${user.name}`,
        !isExpired && renderExtensions("userActions", user),
        button("Change access…", () => changeAccess(user)),
        button("Renew credential…", () => renewCredential(user)),
        button("Revoke…", confirmRemoval, { "aria-label": `Revoke access for ${user.name}` }),
      ),
    ),
  );
}

const createUser = submitHandler(async ({ name, role, days, stacks }) => {
  const body = { name, role, days: Number(days), stacks: splitStacks(stacks) };
  newCredential = { name, ...(await request("POST", "/ui/people", body)) };
});

const userForm = () =>
  el(
    "form",
    { class: "inline", id: "new-user", "aria-label": "Add a user", onsubmit: createUser },
    field("Name", el("input", { name: "name", autocomplete: "off", required: true })),
    accessFields(),
    lifetimeField(),
    el("button", { class: "first" }, "Create user"),
  );

const credentialDetails = ({ name, token, credential }) => [
  el("p", {}, `These are shown only once. Anyone who has them can sign in as ${name}, so share them securely.`),
  el("p", {}, "Token for the dashboard:"),
  copyBox(token),
  el(
    "p",
    {},
    withInlineCode("Credential for the CLI. Save it to a file and run `swarmctl context add NAME --credential FILE`:"),
  ),
  copyBox(credential),
];

const credentialBox = (users) =>
  users.some((user) => user.name === newCredential?.name) &&
  el(
    "section",
    { class: "reasons" },
    el("h3", {}, `Credentials for ${newCredential.name}`),
    credentialDetails(newCredential),
    button("Done", ({ target }) => {
      newCredential = null;
      target.closest("section").remove();
    }),
  );

export function accountPage({ now }) {
  if (!me.role) return [title("", "You are not signed in", "Sign in to view users.")];
  const text = `Signed in as ${me.name}, with ${ROLE_DESCRIPTIONS[me.role]}${stackScope(me.stacks)}`;
  const expiring = me.ends_at ? `Your access expires in ${formatDuration(me.ends_at - now)}.` : "";
  const subtitle = hasRole("admin") ? expiring : `Only admins can add users. ${expiring}`;
  if (!me.ends_at) return [title("", text, subtitle)]; // the node token and the control socket have no user
  const heading = title("", text, subtitle, ...renderExtensions("accountActions"));
  return [heading, ...renderExtensions("userSections", now, me.name)];
}

export function usersPage({ now }) {
  if (!hasRole("admin")) return accountPage({ now });
  const users = liveQuery("/ui/people");
  if (!users) return [title("", "Users")];
  if (users.loadError) return [title("warn", users.loadError), userForm()];
  const active = users.filter((user) => user.until > now),
    [expiring] = active.filter((user) => user.until - now < SOON_S);
  const text =
    active.length === 1
      ? "1 user has access"
      : active.length
        ? `${active.length} users have access`
        : "No active users";
  const subtitle = expiring
    ? `Access for ${expiring.name} expires in ${formatDuration(expiring.until - now)}.`
    : "Each user has a credential for the dashboard and the CLI.";
  return [
    title("", text, subtitle),
    group(
      "Users",
      "",
      ...(users.length
        ? users.map((user) => userRow(user, now))
        : [el("li", { class: "none" }, "Anyone who has the node token has full access.")]),
    ),
    credentialBox(users),
    userForm(),
    ...(users.length ? renderExtensions("userSections", now) : []),
  ];
}
