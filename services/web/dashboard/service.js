// The service detail panel: status, diagnostics, tasks or job runs, version history, and actions.

import { button, el, statusIcon, withInlineCode } from "./dom.js";
import { cachedQuery } from "./query_cache.js";
import { address, certificateOf, menu, endpoints, shortName, tasksOf, formatUsage } from "./lists.js";
import { logs } from "./logs.js";
import { diffList, propertyList, diagnostics, notes, readDiagnosis, renderPreview, section, tasks } from "./components.js";
import { runAction, confirm } from "./dialogs.js";
import * as api from "./api.js";
import { metricsTab } from "./metrics.js";
import { canarySection, confirmAbort, describeScaling, scaleControl } from "./scaling.js";
import { timeline } from "./timeline.js";
import { capitalize, pluralize, formatRelativeTime, formatSchedule, formatDuration, sentence } from "./format.js";

const { hasRole } = api;

const runRow = (run, now) =>
  el(
    "li",
    { class: "row run" },
    statusIcon(run.standing),
    el("span", {}, formatRelativeTime(run.at, now)),
    el(
      "span",
      { class: "faint" },
      run.why || (run.standing === "wait" ? "running" : `took ${formatDuration(run.took)}`),
    ),
  );

function website(item, state) {
  const certificate = certificateOf(item, state);
  if (!item.ports.some(([published]) => published)) return "";
  const certificateText =
    certificate &&
    {
      good: certificate.renewed
        ? "The certificate renews automatically"
        : "This custom certificate doesn't renew automatically",
      wait: `The certificate is pending${certificate.why && `: ${certificate.why}`}`,
      warn: certificate.why || "The certificate hasn't been issued yet, or renewal failed",
    }[certificate.standing];
  return section(
    "Endpoints",
    el(
      "div",
      { class: "website" },
      el("span", {}, endpoints(item, state)),
      certificateText && el("span", { class: certificate.standing === "warn" ? "warn" : "faint" }, certificateText),
    ),
  );
}

function statusTab(item, state) {
  const allTasks = tasksOf(item, state),
    current = allTasks.filter((task) => task.wanted);
  const ended = allTasks.filter((task) => !task.wanted && task.standing === "bad"),
    { schedule } = item;
  const runs =
    schedule &&
    (schedule.runs.length
      ? section(
          "Runs",
          el(
            "ul",
            {},
            schedule.runs.map((run) => runRow(run, state.now)),
          ),
        )
      : el("p", { class: "none" }, "This job hasn't run yet."));
  return [
    !(schedule && item.standing === "good") && diagnostics(item), // the status line shows the next run
    item.canary && canarySection(item, state.now, notes(item)),
    website(item, state),
    runs,
    (!schedule || current.length > 0) &&
      section(
        "Tasks",
        describeScaling(item),
        !item.canary && notes(item),
        item.mode === "replicated" && api.can(item, "scale") && scaleControl(item),
        tasks(current, state.now),
      ),
    !schedule && section("Timeline", timeline(item, allTasks, state.now)),
    ended.length > 0 &&
      el(
        "details",
        {},
        el("summary", { id: "ended" }, pluralize(ended.length, "failed task")),
        tasks(ended, state.now),
      ),
  ];
}

const version = (entry, state) =>
  el(
    "li",
    {},
    el(
      "p",
      {},
      el("b", {}, `Version ${entry.version}`),
      el("span", { class: "faint" }, ` ${formatRelativeTime(entry.at, state.now)}${entry.by ? ` by ${entry.by}` : ""}`),
    ),
    diffList(entry.changes, "Initial version."),
  );

function versions(item, state) {
  const result = cachedQuery(`versions ${item.id}`, item.changed, () => api.versions(item.id));
  if (!result) return [];
  if (result.loadError) return [el("p", { class: "none" }, result.loadError)];
  return [
    el(
      "ol",
      { class: "versions" },
      result.map((entry) => version(entry, state)),
    ),
    !result.length && el("p", { class: "none" }, "This service hasn't changed since it was created."),
  ];
}

// Fields that are shown elsewhere or are set automatically.
const HIDDEN_FIELDS = /^(Ports|Tasks|Labels\.com\.docker\.stack\..*)$/;
function settings(item, state) {
  const result = cachedQuery(`settings ${item.id}`, item.changed, () => api.settings(item.id)) ?? [];
  if (result.loadError) return [el("p", { class: "none" }, result.loadError)];
  const portLines = item.ports.map(([published, target, protocol]) =>
    published
      ? `${published} on every node routes to ${target}${protocol === "tcp" ? "" : ` (${protocol})`}`
      : `${target} (cluster-internal)`,
  );
  return [
    propertyList(
      ...result
        .filter(({ field }) => !HIDDEN_FIELDS.test(field))
        .map(({ field, after }) => [field, after.split("\n").map((line) => el("code", {}, line))]),
      ["Ports", portLines],
      ["Usage", formatUsage(item, state)],
    ),
  ];
}

function serviceStatus(item, { now: at }) {
  const { schedule, standing: status, why, running, desired, update } = item;
  if (schedule) {
    if (why) return [status, why];
    const next = schedule.next ? `, next run ${formatRelativeTime(schedule.next, at)}` : "";
    return [
      status,
      schedule.cron ? `Runs ${formatSchedule(schedule)}${next}` : status === "wait" ? "Running" : "Completed",
    ];
  }
  if (item.scaling?.asleep && status === "good") return [status, "Asleep: scaled to zero until there is load"];
  if (["bad", "warn"].includes(status)) return [status, capitalize(why)];
  const reason = why || (status === "wait" && update);
  return [status, `${running} of ${desired} running${reason ? `: ${reason}` : ""}`];
}

function serviceActions(item) {
  if (!api.can(item, "restart")) return [];
  const { id, name, schedule } = item;
  const restartText = schedule ? `Started ${name}` : `Started a rolling restart of ${name}`;
  return [
    button(schedule ? "Run now" : "Restart", () => runAction(() => api.restart(id), restartText), { id: "restart" }),
    item.updating && !item.canary && button("Abort update…", () => confirmAbort(item), { id: "abort" }),
    ...(api.canEdit(item) ? editActions(item) : []),
  ];
}

const actionPath = ({ id }, action) => `/ui/service/${encodeURIComponent(id)}/${action}`;

async function confirmRollback(item) {
  const path = actionPath(item, "rollback"),
    shown = await api.request("GET", path);
  const rollBack = () => api.request("POST", path, { version: shown.version });
  const verb = shown.changes.length > 0 && "Roll back";
  confirm(`Roll back ${item.name}?`, renderPreview(shown), verb, rollBack, `Rolling back ${item.name}`);
}

async function confirmRemoval(item) {
  const { id, name } = item,
    { problem, effects } = await api.request("GET", actionPath(item, "removal"));
  if (problem) confirm(`${name} can't be removed here`, withInlineCode(sentence(problem)));
  else confirm(`Remove ${name}?`, withInlineCode(effects.join(" ")), "Remove", () => api.remove(id), `Removed ${name}`);
}

function editActions(item) {
  const id = encodeURIComponent(item.id),
    { rollback } = readDiagnosis(item);
  const showReleases = () => (location.hash = address("stack", item.stack, "releases"));
  return [
    el("a", { class: "button", href: `#/new/service/${id}` }, "Edit"),
    menu(
      "More actions",
      rollback === "service" && button("Roll back…", () => runAction(() => confirmRollback(item)), { id: "roll-back" }),
      rollback === "stack" && button(`Roll back ${item.stack}…`, showReleases, { id: "roll-back-stack" }),
      button(`Remove ${shortName(item)}…`, () => runAction(() => confirmRemoval(item)), { class: "danger" }),
    ),
  ];
}

export const nodeName = (state, id) => state.nodes.find((node) => node.id === id)?.name ?? "";

export const service = {
  find: (state, id) => state.services.find((entry) => entry.id === id),
  parentPage: (item) => (item.schedule ? "jobs" : ""),
  parentLink: (item) => item.stack && ["stack", item.stack, item.stack],
  name: shortName,
  status: serviceStatus,
  actions: serviceActions,
  views: (item) => ({
    "": "Status",
    ...(item.schedule ? {} : { metrics: "Metrics" }),
    logs: "Logs",
    ...(hasRole("viewer") ? { versions: "Versions", settings: "Settings" } : {}),
  }),
  liveViews: { "": statusTab, metrics: metricsTab, versions, settings },
  staticViews: {
    logs: (item, state) =>
      logs([["service", item.id]], (line) => [
        line.slot ? `${shortName(item)}.${line.slot}` : nodeName(state, line.node),
        nodeName(state, line.node),
      ]),
  },
};
