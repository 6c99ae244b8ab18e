// The releases of a stack: its history, and the deployed file that the editor starts from.

import { button, el, statusIcon } from "./dom.js";
import { cachedQuery } from "./query_cache.js";
import { row } from "./overview.js";
import * as api from "./api.js";
import { formatRelativeTime } from "./format.js";
import { openRollback } from "./rollback.js";

const REFRESH_S = 3;
const ERROR_LINES_MAX = 3;
const ERROR_LENGTH_MAX = 200;
// A release in any other state is still active.
const OUTCOMES = { succeeded: "good", superseded: "done", failed: "bad", "rolled back": "bad" };

// The cluster decides for each service. An operator can restore a release that leaves the admin-only ones unchanged.
const canRollBack = (services) => services.some(api.canEdit);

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

function releaseItem(entry, { name, services }, state) {
  const { number, failed_services: failed } = entry,
    status = OUTCOMES[entry.state] ?? "wait";
  const canHaveErrors = status === "bad" || status === "done" || entry.state === "rolling back";
  const details =
    canHaveErrors &&
    api.hasRole("operator") &&
    cachedQuery(`release ${entry.id}`, entry.state, () => api.release(name, number));
  const isEditable = entry.state === "rolled back" && details?.file && services.every(api.canEdit);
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
    changeDetails(entry),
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
  return cachedQuery(`releases ${item.name}`, version, () => api.releases(item.name));
}

// After a release that failed and wasn't rolled back, returns a button that restores the last release that worked.
export function rollbackAction(item, state) {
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
    el(
      "ol",
      { class: "releases" },
      result.map((entry) => releaseItem(entry, item, state)),
    ),
  ];
}

// Returns the file of a release, a note about its origin, and warnings about the parts that the dashboard can't deploy
// as swarmctl did. By default, that is the current release with the running images. `follows` is the latest release.
export async function loadDeployedFile(name, wanted) {
  const history = await api.releases(name);
  const entry = history.find((each) => (wanted ? String(each.number) === wanted : each.is_current));
  if (!entry) return { note: "No deployed file is recorded. Enter the complete updated file." };
  const path = `/ui/releases/${encodeURIComponent(name)}/${entry.number}/file${wanted ? "?images=recorded" : ""}`;
  const { file, built, untrusted_author: author, ...images } = await api.request("GET", path);
  if (!file)
    return { note: `Release ${entry.number} has no file that you may read. Enter the complete updated file.` };
  const documents = file.split(/^---$/m).filter((part) => /^[^#\s]/m.test(part));
  const warnings = [
    author && `Operator ${author} supplied this file. You deploy it with an admin's permissions, so read all of it first.`,
    built.length > 0 &&
      `The dashboard doesn't have the source code of ${built.join(", ")}. Deploy this stack with \`swarmctl\`.`,
    documents.length > 1 &&
      "This release had several files, which are separated by `---`. Merge them, for example with " +
        "`swarmctl stack config`.",
    ...images.replaced_variables.map(
      ([written, image]) => `\`${written}\` was replaced with \`${image}\`. Your own file still has the variable.`,
    ),
    images.problem && `The dashboard can't update the images, because ${images.problem}.`,
    images.unset_images.length > 0 &&
      `The file may not have the deployed image of ${images.unset_images.join(", ")}. Check it in the preview.`,
    /\$[{\w]/.test(file.replaceAll("$$", "")) &&
      "This file has variables, and their values aren't recorded. Replace each variable with its value, or confirm " +
        "its default in the preview.",
  ];
  const origin = wanted ? "that it deployed" : "that run now";
  const note =
    `This is the file of release ${entry.number} (${entry.state}), from ${entry.source}` +
    (images.has_new_images ? `, with the images ${origin}.` : ".");
  return { file, note, warnings: warnings.filter(Boolean), follows: history[0].number };
}
