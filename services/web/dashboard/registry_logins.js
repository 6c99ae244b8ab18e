// The registry logins on the Secrets page. Operators manage those of stacks, and admins also those of the cluster.

import { button, el, field } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { filterTerms, group, matchesAll } from "./lists.js";
import { confirm, toast } from "./dialogs.js";
import { formDialog, messageLines } from "./form_dialog.js";
import { hasRole, request } from "./api.js";

const PATH = "/ui/registry-logins";

const identify = ({ registry, stack, updated_at }) => ({ registry, stack, updated_at });
const describeOwner = (stack) => (stack ? `stack ${stack}` : "all stacks");
const input = (name, attributes) =>
  el("input", { name, autocomplete: "off", autocapitalize: "off", spellcheck: "false", required: true, ...attributes });

function reportStored(registry, { problem }) {
  const warning = `The login could not be checked, so it may not work: ${problem}`;
  if (problem) confirm(`Stored the login to ${registry}`, messageLines(warning));
  else toast(`Checked and stored the login to ${registry}`);
}

// Adds a login, or replaces `old`.
function edit(old) {
  const isAdmin = hasRole("admin");
  const content = [
    !old && [
      field("Registry", input("registry", { placeholder: "ghcr.io" }), "For Docker Hub, enter docker.io."),
      field("Stack", input("stack", { required: !isAdmin, placeholder: isAdmin && "all stacks" })),
    ],
    field("Username", input("username", { value: old?.username })),
    field("Password or access token", input("password", { type: "password", autocomplete: "new-password" })),
    old &&
      el("label", { class: "check" }, el("input", { type: "checkbox", name: "force" }), "Replace even if the check can't run"),
  ];
  const heading = old ? `Replace the login to ${old.registry} for ${describeOwner(old.stack)}` : "Add a registry login";
  formDialog(heading, content, "Check and save", async (values) => {
    const body = { ...values, ...(old && identify(old)), force: Boolean(values.force) };
    reportStored(body.registry, await request("POST", PATH, body));
  });
}

function confirmRemoval(login) {
  const { registry, stack, used_by: users } = login;
  confirm(
    `Remove the login to ${registry} for ${describeOwner(stack)}?`,
    users.length
      ? `These services pull from this registry: ${users.join(", ")}. Running tasks continue. ` +
          "Without another login, nodes can't pull their private images."
      : "No service pulls from this registry with this login.",
    "Remove",
    () => request("POST", `${PATH}/remove`, identify(login)),
    `Removed the login to ${registry}`,
  );
}

function loginRow(login) {
  const { registry, stack, username, used_by: users } = login,
    subject = `the login to ${registry} for ${describeOwner(stack)}`;
  const usage = users.length ? `used by ${users.join(", ")}` : "unused";
  return el(
    "li",
    { class: "row plainly" },
    el("b", { class: "name" }, registry),
    el("span", { class: "faint" }, `${username ? `as ${username} ` : ""}for ${describeOwner(stack)}, ${usage}`),
    hasRole(stack ? "operator" : "admin") &&
      el(
        "span",
        { class: "both-acts" },
        button("Replace…", () => edit(login), { "aria-label": `Replace ${subject}` }),
        button("Remove…", () => confirmRemoval(login), { "aria-label": `Remove ${subject}` }),
      ),
  );
}

export function registryLogins() {
  if (!hasRole("viewer")) return "";
  const logins = liveQuery(PATH);
  if (!logins) return "";
  const terms = filterTerms(),
    add = hasRole("operator") && button("New", () => edit(), { class: "plain", "aria-label": "New registry login" });
  const rows = logins.length
    ? logins.filter((each) => matchesAll(terms, each.registry, each.stack, ...each.used_by)).map(loginRow)
    : el("li", { class: "none" }, logins.loadError ?? "Registry logins let nodes pull private images.");
  return group("Registry logins", add, rows);
}
