// The releases of a stack: its history, and the actions that deploy, roll back, and remove the stack.

import { button, el, statusIcon } from "./dom.js";
import { cachedQuery } from "./query_cache.js";
import { row } from "./overview.js";
import * as api from "./api.js";
import { formatRelativeTime, pluralize } from "./format.js";
import { confirm } from "./dialogs.js";
import { menu, requestRender } from "./lists.js";
import { extend } from "./extensions.js";
import { openRollback } from "./rollback.js";
import { buildLog, release, releases, stack as changeStack } from "./stack_api.js";
import { stackEditor } from "./stack_editor.js";

const REFRESH_S = 3;
const FAILED_BUILD_REFRESH_S = 15;
const ERROR_LINES_MAX = 3;
const ERROR_LENGTH_MAX = 200;
// A release in any other state is still active.
const OUTCOMES = { succeeded: "good", superseded: "done", failed: "bad", "rolled back": "bad" };

// The cluster decides for each service. An operator can restore a release that leaves the admin-only ones unchanged.
const canRollBack = (services) => services.some(api.canEdit);
// The editor can't build an application, because it lacks the source.
const canEditFile = (services) => services.every((each) => api.canEdit(each) && !each.is_app);

function changeDetails({ number, summary, changes, images }) {
  const runs = Object.entries(images).map(([service, image]) => `Image of ${service}: ${image}`);
  const list = (lines, attributes) =>
    lines.length > 0 &&
    el(
      "ul",
      attributes,
      lines.map((line) => el("li", {}, line)),
    );
  if (!changes.length && !runs.length) return summary && el("div", {}, summary);
  return el(
    "details",
    { id: `changes-${number}` },
    el("summary", {}, summary || "Images"),
    list(changes, {}),
    list(runs, { class: "faint" }),
  );
}

// A long error, such as one with a traceback, is collapsed to its first line.
function releaseError(error, id, status) {
  const text = el("pre", { class: `reasons ${status === "done" ? "" : "bad"}` }, error),
    lines = error.split("\n");
  if (lines.length <= ERROR_LINES_MAX && error.length <= ERROR_LENGTH_MAX) return text;
  const summary = lines[0].length > ERROR_LENGTH_MAX ? `${lines[0].slice(0, ERROR_LENGTH_MAX)}…` : lines[0];
  return el("details", { id }, el("summary", {}, summary), text);
}

function logDetails(number, title, text, attributes = {}) {
  const log = el("pre", { class: "reasons", tabindex: "0" }, text);
  return el("details", { id: `build-${number}`, class: "build-log", ...attributes }, el("summary", {}, title), log);
}

// The IDs of the releases whose build log the user has expanded. Only those logs are fetched.
const expanded = new Set();

function releaseBuild({ id, number, state }, name) {
  const log = expanded.has(id) && cachedQuery(`build ${id}`, state, () => buildLog(name, number));
  const ontoggle = () => {
    expanded.add(id);
    requestRender();
  };
  const text = log ? log.loadError || log.text || "This release has no build log." : "Loading…";
  return logDetails(number, "Build log and versions", text, { ontoggle });
}

function failedBuild({ name }, latest, state) {
  const version = `${latest.id} ${Math.floor(state.now / FAILED_BUILD_REFRESH_S)}`;
  const text = cachedQuery(`failed build ${name}`, version, () => buildLog(name, 0))?.text;
  return text ? [logDetails(0, "The last build failed", text)] : [];
}

function releaseItem(entry, { name, services }, state) {
  const { number, failed_services: failed } = entry,
    status = OUTCOMES[entry.state] ?? "wait";
  const canHaveErrors = status === "bad" || status === "done" || entry.state === "rolling back";
  const details =
    canHaveErrors &&
    api.hasRole("operator") &&
    cachedQuery(`release ${entry.id}`, entry.state, () => release(name, number));
  const isEditable = entry.state === "rolled back" && details?.file && canEditFile(services);
  const pending = status === "wait" ? services.filter((each) => !each.schedule) : [];
  return el(
    "li",
    { id: `release-${number}` },
    el(
      "p",
      {},
      statusIcon(status, ""),
      el("b", {}, `Release ${number}`),
      el("span", {}, ` ${entry.state}${failed.length ? ` (${failed.join(", ")})` : ""}`),
      entry.is_current && el("span", { class: "tag" }, "current"),
    ),
    entry.commit_message && el("div", {}, entry.commit_message),
    changeDetails(entry),
    entry.has_build && releaseBuild(entry, name),
    el("div", { class: "faint" }, `${formatRelativeTime(entry.at, state.now)} by ${entry.by}, from ${entry.source}`),
    pending.length > 0 &&
      el(
        "ul",
        { class: "group" },
        pending.map((each) => row(each, state)),
      ),
    details?.loadError && el("div", { class: "faint" }, details.loadError),
    (details?.errors ?? []).map((error, at) => releaseError(error, `error-${number}-${at}`, status)),
    isEditable &&
      el("a", { class: "button", href: `#/new/stack/${encodeURIComponent(name)}/${number}` }, "Edit this file"),
    entry.is_target &&
      canRollBack(services) &&
      button("Roll back to this release", () => openRollback(name, number), { id: `roll-back-${number}` }),
  );
}

function queryReleases(item, state) {
  // Releases aren't part of the dashboard state, and can end without a change to any service.
  const version = [Math.floor(state.now / REFRESH_S), ...item.services.map((each) => each.changed)].join(" ");
  return cachedQuery(`releases ${item.name}`, version, () => releases(item.name));
}

// After a release that failed and wasn't rolled back, returns a button that restores the last release that worked.
function rollbackAction(item, state) {
  const history = canRollBack(item.services) && queryReleases(item, state);
  if (history?.[0]?.state !== "failed") return null;
  const good = history.find((each) => each.is_target && each.state === "succeeded");
  const attributes = { id: "roll-back-stack", class: "first" };
  return good && button(`Roll back to release ${good.number}`, () => openRollback(item.name, good.number), attributes);
}

export function releasesTab(item, state) {
  const result = queryReleases(item, state);
  if (!result) return [];
  if (!result.length) return [el("p", { class: "none" }, result.loadError ?? "This stack has no recorded releases.")];
  return [
    ...(result.some((each) => each.has_build) ? failedBuild(item, result[0], state) : []),
    el(
      "ol",
      { class: "releases" },
      result.map((entry) => releaseItem(entry, item, state)),
    ),
  ];
}

// The leader suggests a rollback only if it would fix the issue.
function rollbackLink({ rollback_stack: stack }) {
  const choose = Boolean(stack) && el("a", { class: "button", href: `#/stack/${stack}/releases` }, "Roll back…");
  return choose && api.hasRole("operator") && el("div", { class: "do acts" }, choose);
}

function editActions({ name, services }) {
  if (!services.every(api.canEdit)) return [];
  const confirmRemoval = () =>
    confirm(
      `Remove stack ${name}?`,
      `This removes ${pluralize(services.length, "service")} and the networks, secrets, and configs ` +
        "that the stack file created. Volumes and retained objects, such as databases, are not removed.",
      "Remove",
      () => changeStack("remove", { stack: name }),
      `Removed ${name}`,
    );
  return [
    canEditFile(services) && el("a", { class: "button", href: `#/new/stack/${encodeURIComponent(name)}` }, "Edit stack"),
    menu("More actions", button(`Remove ${name}…`, confirmRemoval, { class: "danger" })),
  ];
}

extend({
  stackTab: { key: "releases", label: "Releases", isShown: () => api.hasRole("viewer"), live: releasesTab },
  stackActions: rollbackAction,
  stackMenu: editActions,
  issueActions: rollbackLink,
  createForm: {
    key: "stack",
    after: "",
    label: "Stack",
    find: (_state, name, number) => (name ? { name, release: number } : null),
    build: stackEditor,
  },
  starterCard: {
    key: "#/new/stack",
    after: "#/new",
    label: "Deploy a stack",
    text: "Deploy related services together. Compose files work unchanged.",
  },
});
