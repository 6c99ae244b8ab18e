// The Databases page, and a database's detail panel. Both show what `swarmctl db ls --json` prints.

import { button, byId, el, icon, statusIcon, withInlineCode } from "./dom.js";
import { liveQuery, refresh } from "./query_cache.js";
import { address, copyBox, link, title } from "./lists.js";
import { coverageList, coverageOf, formatCoverage, propertyList, section } from "./components.js";
import { confirm, runAction } from "./dialogs.js";
import { formatEngine, formatMoment, wholeSeconds } from "./database_dialogs.js";
import { openCreateDialog, openPromoteDialog, openRestoreDialog } from "./database_dialogs.js";
import { listOperations, operationBox, recordOperations } from "./operations.js";
import { request, can, canEdit, hasRole, me, STOPPED } from "./api.js";
import { ago, bytes, capitalize, pluralize, ZONE } from "./format.js";
import { extend } from "./extensions.js";

const DATABASE_LABEL = "swarmbus.database.name";
const MEMBER_STATUSES = { primary: "good", standby: "good", down: "bad", unknown: "warn" };
const OUTDATED = {
  state: "unknown",
  standing: "warn",
  connections: null,
  replication: null,
  restorable: [],
  missing_periods: "unknown",
  is_archive_report_stale: true,
  isOutdated: true,
};
let latest = {};

// After a failure, the last known databases stay in the list, without their state.
async function fetchDatabases() {
  const { name } = me;
  const reply = await request("GET", "/ui/databases").catch((error) => ({ problem: error.message }));
  if (name === me.name) recordOperations(reply.operations ?? [], reply.problem === STOPPED);
  const known = latest.user === name ? latest : { databases: [] };
  const databases =
    reply.databases?.map((each) => ({ attached: [], restorable: [], warnings: [], ...each })) ??
    known.databases.map((each) => ({ ...each, ...OUTDATED }));
  latest = { ...known, ...reply, problem: reply.problem, databases, user: name };
  return latest;
}

const load = () =>
  hasRole("viewer") ? (liveQuery("/ui/databases", fetchDatabases) ?? {}) : { problem: "sign in to view them" };
const listDatabases = () => load().databases ?? [];

function showOperation(operation) {
  recordOperations([operation]);
  location.hash = "#/databases";
  refresh();
}

// -- Descriptions

const isPostgres = ({ definition }) => definition.engine === "postgres";
const engineOf = ({ definition, version }) =>
  formatEngine(definition.engine, version || definition.instance.major_version);
const sizeOf = ({ size_bytes: size }) => (size ? bytes(size) : "unknown");

function summarizeBackups({ name }, now) {
  const coverage = coverageOf("database", name);
  return coverage && formatCoverage(coverage, now);
}

// -- Actions

function promoteButton(item) {
  const targets = listDatabases().filter((each) => item.targets.includes(each.name));
  return targets.length > 0 && button("Use its data…", () => openPromoteDialog(item, targets, showOperation));
}

const showUrl = ({ name }) =>
  runAction(async () => {
    const { url } = await request("POST", "/ui/databases/url", { name }),
      box = copyBox(url);
    confirm(`URL of ${name}`, ["It contains the password, and works on the cluster's nodes.", box]);
    byId("dialog").addEventListener("close", () => box.remove(), { once: true });
  });

// -- List

const databaseRow = (item, now) =>
  el(
    "li",
    { class: "row volume" },
    statusIcon(item.standing, item.state),
    link("database", item.name, item.name),
    el("span", { class: "when" }, item.state === "ready" ? summarizeBackups(item, now) : item.state),
    el("span", { class: "faint" }, engineOf(item), item.node && `, on ${item.node}`),
    el("span", { class: "size" }, item.size_bytes ? bytes(item.size_bytes) : ""),
  );

function operations(list, now) {
  const databases = listDatabases();
  const box = (each) => {
    const isRestored = each.state === "succeeded" && each.arguments[1] === "restore",
      copy = isRestored && databases.find(({ name }) => name === each.subjects[0]);
    return operationBox(each, now, copy && promoteButton(copy));
  };
  return list.length > 0 && el("ul", { "aria-label": "Operations" }, list.map(box));
}

function databasesPage(state) {
  const { problem, engines, databases } = load(),
    all = listDatabases(),
    down = all.filter((each) => each.standing === "bad");
  const create =
    engines &&
    hasRole("operator") &&
    button([icon("plus"), "New database"], () => openCreateDialog(engines, state, all, showOperation), {
      class: "first",
    });
  const count = all.length ? pluralize(all.length, "database") : databases && !problem ? "No databases yet" : "Databases",
    heading = down.length ? `${down.map((each) => each.name).join(", ")} unavailable` : count;
  return [
    title(down.length ? "bad" : "", heading, "PostgreSQL and Valkey, which swarmbus runs and backs up.", create),
    problem && el("p", { class: "none", role: "alert" }, `The state of the databases is unknown: ${problem}`),
    operations(listOperations(), state.now),
    el(
      "ul",
      { class: "group alone", id: "database-list" },
      all.map((each) => databaseRow(each, state.now)),
    ),
  ];
}

// -- Panel

function memberRow({ slot, role, node, lag_bytes: lag = null }) {
  const lagText = role === "standby" ? `lag ${lag === null ? "unknown" : bytes(lag)}` : "";
  return el(
    "li",
    { class: "row run" },
    statusIcon(MEMBER_STATUSES[role] ?? "wait", ""),
    el("b", {}, node || `member ${slot}`),
    el("span", {}, role),
    el("span", { class: "faint" }, lagText),
  );
}

function members({ replication, definition, state }) {
  if (!replication)
    return definition.is_highly_available && section("Members", el("p", { class: "none" }, capitalize(state)));
  const { writes, survives_failure: survives, reason } = replication;
  return section(
    "Members",
    el("ul", {}, replication.members.map(memberRow)),
    propertyList(["Writes", writes], ["Survives failure", reason ? `${survives}: ${reason}` : survives]),
  );
}

function backups(item, now) {
  const { definition, archive_node: node, archive_size_bytes: size, tested_at: tested } = item;
  if (definition.is_preview) return section("Backups", el("p", { class: "none" }, "A preview has no backups."));
  const periods = item.restorable.map((period) =>
    wholeSeconds(period)
      .map((each) => formatMoment(each))
      .join(" to "),
  );
  const untested = item.is_archive_report_stale ? "unknown" : "none yet";
  const archive = [
    ["Restorable", periods.length ? [periods, el("small", {}, ZONE)] : item.missing_periods],
    ["History", pluralize(definition.history_days ?? latest.history_days, "day")],
    ["Archive", node ? `on ${node}${size ? `, ${bytes(size)}` : ""}` : "unknown"],
    ["Restore test", tested ? `passed ${ago(now - tested)}` : untested],
  ];
  return section(
    "Backups",
    coverageList("database", item.name, now),
    propertyList(...(isPostgres(item) ? archive : []), ["Remote copy", definition.remote_backup?.to]),
  );
}

function details(item, state) {
  const { name, definition, connections = null, warnings } = item;
  const serviceLink = (target, label = target) => {
    const found = state.services.find((each) => each.name === target);
    return found ? el("div", {}, el("a", { href: address("service", found.id) }, label)) : label === target && target;
  };
  const own = listOperations().filter((each) => each.state !== "succeeded" && each.subjects.includes(name));
  const warning = (text) => el("li", {}, withInlineCode(text));
  return [
    operations(own, state.now),
    hasRole("operator") && item.limit && el("p", { class: "faint" }, item.limit),
    warnings.length > 0 &&
      el("section", { class: "reasons warn", "aria-label": "Warnings" }, el("ul", {}, warnings.map(warning))),
    propertyList(
      ["Engine", engineOf(item)],
      ["Size", sizeOf(item)],
      ["Connections", connections === null ? "unknown" : `${connections} of ${item.connections_max}`],
      ["Node", item.node],
      ["Stack", definition.stack],
      ["Attached to", item.attached.length ? item.attached.map((each) => serviceLink(each)) : "nothing"],
      ["Public port", definition.is_public && `${definition.port}, without verified TLS`],
      ["Server", serviceLink(name, "View tasks and logs")],
    ),
    members(item),
    backups(item, state.now),
  ];
}

const databasePanel = {
  key: "database",
  find: (_state, name) => listDatabases().find((each) => each.name === name),
  parentPage: () => "databases",
  status: (item) => [item.standing, item.isOutdated ? "Unknown: these details are outdated" : capitalize(item.state)],
  actions: (item, { now }) => [
    can(item, "restore") &&
      button("Restore…", () => openRestoreDialog(item, listDatabases, now, showOperation), { class: "first" }),
    canEdit(item) && item.state === "ready" && button("Show URL", () => showUrl(item)),
    promoteButton(item),
  ],
  views: () => ({ "": "Overview" }),
  liveViews: { "": details },
};

// A managed database generates its services from its definition, so a direct change would be rejected or replaced.
const databaseNotice = (name) =>
  el(
    "div",
    { class: "ask" },
    el(
      "p",
      {},
      withInlineCode("This service is part of a managed database. To change its settings, use `swarmctl db update`."),
    ),
    el("p", {}, el("a", { class: "button", href: address("database", name) }, `Open database ${name}`)),
  );

extend({
  page: { key: "databases", after: "jobs", icon: "table", label: "Databases", render: databasesPage },
  panel: databasePanel,
  serviceEditNotice: ({ Spec: spec }) => spec.Labels?.[DATABASE_LABEL] && databaseNotice(spec.Labels[DATABASE_LABEL]),
});
