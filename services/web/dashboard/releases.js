// The releases of a stack: its history, and the actions that deploy, roll back, and remove the stack.

import { button, el, statusIcon, withInlineCode } from "./dom.js";
import { cachedQuery, liveQuery } from "./query_cache.js";
import { section } from "./components.js";
import { row } from "./overview.js";
import * as api from "./api.js";
import { formatRelativeTime } from "./format.js";
import { confirm, runAction } from "./dialogs.js";
import { menu, requestRender } from "./lists.js";
import { extend } from "./extensions.js";
import { openRollback, startedRollbacks } from "./rollback.js";
import { releasesPath, stack as changeStack } from "./stack_api.js";
import { stackEditor } from "./stack_editor.js";

const BUILD_LINES = 8;
const ERROR_LINES_MAX = 3;
const ERROR_LENGTH_MAX = 200;

// The editor can't build an application, because it lacks the source.
const canEditFile = (services) => services.every((each) => api.can(each, "deploy") && !each.is_app);

export const queryReleases = (name) => liveQuery(releasesPath(name));
const readOnce = (path, version) => cachedQuery(path, version, () => api.request("GET", path));

// The server tries each rollback, so this is read again only after a change to the stack.
function queryRollbacks(subject, { name, services }, [latest]) {
  const version = [latest.id, latest.state, ...services.map((each) => each.version)].join(" ");
  return api.hasRole("operator") && latest.standing !== "wait" ? readOnce(releasesPath(name, subject), version) : undefined;
}

// Returns a release's errors and file, if it has failed and the user may read them.
export const queryFailure = (name, entry) =>
  entry.may_have_errors && api.hasRole("operator") && readOnce(releasesPath(name, entry.number), `${entry.id} ${entry.state}`);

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
  const log = expanded.has(id) && readOnce(releasesPath(name, number, "build"), state);
  const ontoggle = () => {
    expanded.add(id);
    requestRender();
  };
  const text = log ? log.loadError || log.text || "This release has no build log." : "Loading…";
  return logDetails(number, "Build log and versions", text, { ontoggle });
}

function failedBuild({ name }) {
  const history = api.hasRole("operator") && queryReleases(name);
  const text = history?.some?.((each) => each.has_build) && liveQuery(releasesPath(name, 0, "build"))?.text;
  if (!text) return null;
  return el(
    "section",
    { class: "reasons bad", id: "failed-build" },
    el("h3", {}, "The last build failed, so its code was not deployed"),
    el("pre", {}, text.trimEnd().split("\n").slice(-BUILD_LINES).join("\n")),
    logDetails(0, "Whole log", text),
  );
}

function releaseItem(entry, { name, services }, state, isTarget) {
  const { number, failed_services: failed, standing: status } = entry,
    details = queryFailure(name, entry);
  const isEditable = entry.is_undone && details?.file && canEditFile(services);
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
    isTarget && button("Roll back to this release", () => openRollback(name, number), { id: `roll-back-${number}` }),
  );
}

// After a release that failed and wasn't rolled back, returns a button that undoes it, if that changes anything.
function rollbackAction(item) {
  const history = api.hasRole("operator") && queryReleases(item.name);
  const number = history?.length > 0 && queryRollbacks("failure", item, history)?.number;
  const attributes = { id: "roll-back-stack", class: "first" };
  return number > 0 && button(`Roll back failed release ${number}…`, () => openRollback(item.name), attributes);
}

function releasesTab(item, state) {
  const history = queryReleases(item.name);
  if (!history) return [];
  if (!history.length) return [el("p", { class: "none" }, history.loadError ?? "This stack has no recorded releases.")];
  const targets = queryRollbacks("targets", item, history),
    started = startedRollbacks.get(item.name);
  return [
    failedBuild(item),
    started?.number >= history[0].number && section("Output of your rollback", el("pre", {}, started.output)),
    targets?.loadError && el("p", { class: "none" }, targets.loadError),
    el(
      "ol",
      { class: "releases", id: "releases" },
      history.map((entry) => releaseItem(entry, item, state, targets?.numbers?.includes(entry.number))),
    ),
  ];
}

// The leader suggests a rollback only if it would fix the issue.
function rollbackLink({ rollback_stack: stack }) {
  const choose = Boolean(stack) && el("a", { class: "button", href: `#/stack/${stack}/releases` }, "Roll back…");
  return choose && api.hasRole("operator") && el("div", { class: "do acts" }, choose);
}

async function confirmRemoval(name) {
  const { removed, kept, running } = await changeStack("plan-remove", { stack: name });
  const items = (lines) => lines.map((line) => el("li", {}, withInlineCode(line)));
  const list = (title, lines) => lines.length > 0 && section(title, el("ul", {}, items(lines)));
  const effects = el("div", { class: "effects" }, list("Removes", removed), list("Keeps", kept));
  if (!removed.length) return confirm(`Stack ${name} has nothing to remove`, effects);
  const remove = () => changeStack("remove", { stack: name, running });
  return confirm(`Remove stack ${name}?`, effects, "Remove", remove, `Removed ${name}`);
}

// An application has its own removal, which also deletes its data.
function editActions({ name, services }) {
  if (!canEditFile(services)) return [];
  const remove = () => runAction(() => confirmRemoval(name));
  return [
    el("a", { class: "button", href: `#/new/stack/${encodeURIComponent(name)}` }, "Edit stack"),
    menu("More actions", button(`Remove ${name}…`, remove, { class: "danger" })),
  ];
}

extend({
  stackTab: { key: "releases", label: "Releases", isShown: () => api.hasRole("viewer"), live: releasesTab },
  stackActions: rollbackAction,
  stackSections: failedBuild,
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
