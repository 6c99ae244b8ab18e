// The overview of an application: its address, code, domains, and scale, with the actions of `swarmctl app`.

import { button, el, field, withInlineCode } from "./dom.js";
import { propertyList, section } from "./components.js";
import { runAction } from "./dialogs.js";
import { formDialog } from "./form_dialog.js";
import { isDismissed, operationBox } from "./operations.js";
import { liveQuery } from "./query_cache.js";
import { address, menu } from "./lists.js";
import { hasRole, request } from "./api.js";
import { formatRelativeTime } from "./format.js";
import { extend } from "./extensions.js";
import "./variables.js";

const COMMIT_LENGTH = 7;
const TEXT = { required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
const appPath = (name) => `/ui/apps/${encodeURIComponent(name)}`;
const queryApp = (name) => liveQuery(appPath(name));
const loadApp = ({ name, services }) => (hasRole("viewer") && services.some((each) => each.is_app) ? queryApp(name) : null);
const mayChange = (app) => hasRole(app.admin_only ? "admin" : "operator");

// -- Actions. Each opens a dialog, and `toBody` turns the values of its form into the request.

function openAction(app, verb, [heading, label], content, toBody = (values) => values) {
  formDialog(heading, typeof content === "string" ? el("p", {}, content) : content, label, async (values) => {
    await request("POST", `${appPath(app.name)}/${verb}`, toBody(values));
    location.hash = address(verb === "removal" ? "removal" : "stack", app.name);
  });
}

const restart = (app) =>
  openAction(app, "restart", [`Restart ${app.name}?`, "Restart"], "This replaces its tasks with a rolling update.");

function scale(app, { name, desired }) {
  const input = el("input", { name: "replicas", type: "number", min: 0, required: true, value: String(desired) });
  const content = field("Replicas", input, "Deployments keep this number. It suspends autoscaling.");
  openAction(app, "scale", [`Scale ${name}`, "Scale"], content, ({ replicas }) => ({
    process: name,
    replicas: Number(replicas),
  }));
}

function addDomain(app) {
  const hint =
    "Point its DNS record to the cluster. Unless the cluster has another ACME server, " +
    "you accept the terms of service of Let's Encrypt.";
  const input = el("input", { name: "host", placeholder: "shop.example.org", ...TEXT });
  openAction(app, "add-domain", ["Add a domain", "Add"], field("Domain", input, hint));
}

function removeDomain(app, host) {
  const effect = `${app.name} stops responding at this address.`;
  openAction(app, "remove-domain", [`Remove ${host}?`, "Remove"], effect, () => ({ host }));
}

function toggleMaintenance(app) {
  const on = !app.maintenance,
    mode = on ? "on" : "off";
  const effect = on ? "Visitors get status 503, and the tasks keep running." : "Visitors reach the application again.";
  openAction(app, "maintenance", [`Turn maintenance ${mode}?`, `Turn ${mode}`], effect, () => ({ on }));
}

function promote(app, others) {
  const options = ["", ...others].map((name) => el("option", {}, name));
  const hint = "It runs this build and its release command, with its own variables, domains, scale, and data.";
  const content = field("Application", el("select", { name: "to", required: true }, options), hint);
  openAction(app, "promote", [`Promote the build of ${app.name}`, "Promote"], content);
}

function share(app) {
  const effect = "Its processes become confined. The stack's operators can then deploy it, and read and change its data.";
  openAction(app, "share", [`Share ${app.name} with its operators?`, "Share"], effect);
}

const removalLines = (lines) =>
  el(
    "ul",
    { class: "effects" },
    lines.map((text) => el("li", {}, withInlineCode(text))),
  );

async function remove(app) {
  const { lines, data } = await request("GET", `${appPath(app.name)}/removal`);
  const content = [removalLines(lines), field("Type its name to confirm", el("input", { name: "confirm", ...TEXT }))];
  openAction(app, "removal", [`Permanently delete ${app.name}?`, "Delete"], content, (values) => ({ ...values, data }));
}

// -- Rendering

const inlineAction = (text, subject, run) =>
  button(`${text}…`, run, { class: "plain", "aria-label": `${text} ${subject}` });
const line = (text, action) => el("div", { class: "app-line" }, el("span", {}, text), action);

const followLines = ({ url, branch, commit, state, polled_at: polledAt, error }, now) =>
  [
    `${branch} of ${url}`,
    `${commit.slice(0, COMMIT_LENGTH)} ${state}; last poll: ${polledAt ? formatRelativeTime(polledAt, now) : "not yet"}`,
    ...(error ? [`Error: ${error}`] : []),
  ].map((text) => line(text));

function appFacts(app, now) {
  const { url, release, commit } = app;
  const domain = (host) => line(host, mayChange(app) && inlineAction("Remove", host, () => removeDomain(app, host)));
  const size = (each) =>
    line(
      `${each.name}: ${each.is_asleep ? "asleep" : `${each.running} of ${each.desired} running`}`,
      hasRole("operator") && inlineAction("Scale", each.name, () => scale(app, each)),
    );
  const history = address("stack", app.name, "releases");
  return propertyList(
    ["Address", /^https?:/.test(url) && el("a", { href: url, target: "_blank", rel: "noreferrer" }, url)],
    ["Status", app.status],
    [
      "Commit",
      commit && `${commit.slice(0, COMMIT_LENGTH)} ${app.commit_message}`,
      app.is_dirty && "with uncommitted changes",
    ],
    [
      "Last release",
      release &&
        el("a", { href: history }, `${release.number}: ${release.state}, ${formatRelativeTime(release.started_at, now)}`),
    ],
    ["Follows", app.follow && followLines(app.follow, now)],
    ["Domains", app.domains.map(domain)],
    ["Processes", app.processes.filter((each) => !each.is_job).map(size)],
    ["Databases", app.databases],
    ["Deployers", app.admin_only ? "Only admins" : "Admins and the stack's operators"],
  );
}

function appActions(stack, { services }) {
  const app = hasRole("operator") && loadApp(stack)?.app;
  if (!app) return [];
  const others = new Set(services.filter((each) => each.is_app && each.stack !== app.name).map((each) => each.stack));
  return [
    button("Restart…", () => restart(app)),
    mayChange(app) &&
      (app.url || app.maintenance) && [
        button("Add domain…", () => addDomain(app)),
        button(app.maintenance ? "End maintenance…" : "Maintenance…", () => toggleMaintenance(app)),
      ],
    others.size > 0 && button("Promote…", () => promote(app, others)),
    app.admin_only && hasRole("admin") && button("Share…", () => share(app)),
  ];
}

function appSection(stack, { now }) {
  const { app, operation, loadError } = loadApp(stack) ?? {};
  if (!app) return loadError && el("p", { class: "none", role: "alert" }, loadError);
  return el(
    "section",
    { class: "application", id: "application", "aria-label": "Application" },
    operation && !isDismissed(operation) && el("ul", {}, operationBox(operation, now)),
    appFacts(app, now),
  );
}

function appMenu(stack) {
  const app = hasRole("operator") && loadApp(stack)?.app;
  if (!app || !mayChange(app)) return [];
  const confirmRemoval = () => runAction(() => remove(app));
  return menu("More actions", button(`Remove ${app.name}…`, confirmRemoval, { class: "danger" }));
}

// The progress and the outcome of a removal, which need a panel that outlives the application.
function removalView({ name }, { now }) {
  const reply = queryApp(name),
    { operation } = reply ?? {};
  if (!reply) return [];
  if (operation?.arguments[1] !== "rm" || isDismissed(operation)) {
    const text = `This server reports no removal. To finish one that was interrupted, run \`swarmctl app rm ${name}\`.`;
    return [el("p", { class: "none" }, withInlineCode(text))];
  }
  return [
    el("ul", {}, operationBox(operation, now)),
    operation.state === "succeeded" && section("Deleted", removalLines(operation.result.split("\n"))),
  ];
}

extend({
  stackActions: appActions,
  stackMenu: appMenu,
  stackSections: appSection,
  panel: {
    key: "removal",
    find: (_state, name) => ({ id: name, name }),
    parentPage: () => "",
    status: () => ["", "Removal of the application"],
    actions: () => [],
    views: () => ({}),
    liveViews: { "": removalView },
    staticViews: {},
  },
});
