// Shared components: property lists, diffs, task lists, and diagnostics.

import { el, statusIcon, withInlineCode } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { address, link } from "./lists.js";
import { can } from "./api.js";
import { ago, capitalize, endSentence, formatDuration, sentence } from "./format.js";
import { renderExtensions } from "./extensions.js";

export const section = (name, ...children) => el("section", {}, el("h3", {}, name), ...children);

// Renders a list of properties, omitting those without a value.
export function propertyList(...properties) {
  const list = properties
    .map(([name, ...values]) => [name, values.flat(9).filter(Boolean)])
    .filter(([, values]) => values.length);
  const renderValue = (value) => (typeof value === "string" ? el("div", {}, value) : value);
  return el(
    "dl",
    { class: "facts" },
    list.map(([name, values]) => [el("dt", {}, name), el("dd", {}, values.map(renderValue))]),
  );
}

// Renders a field-by-field diff, for the version history or for a planned update.
export function diffList(list, emptyText) {
  if (!list.length) return el("p", { class: "faint" }, emptyText);
  const lines = (tag, text) => text && text.split("\n").map((line) => el(tag, {}, line));
  return el(
    "dl",
    { class: "changes" },
    list.map(({ field, before, after }) => [
      el("dt", {}, field),
      el("dd", {}, lines("del", before), lines("ins", after)),
    ]),
  );
}

// Returns the elements that show the effects, warnings, and changed fields of a change that isn't applied yet.
export const renderPreview = ({ effects, warnings, changes }) => [
  el(
    "ul",
    { class: "effects" },
    effects.map((effect) => el("li", {}, effect)),
  ),
  ...warnings.map((warning) => el("p", { class: "warn" }, withInlineCode(warning))),
  ...(changes.length ? [diffList(changes, "")] : []),
];

// -- Tasks

export const formatTaskAge = (task, now) =>
  task.since ? (task.wanted ? ` for ${formatDuration(now - task.since)}` : ` ${ago(now - task.since)}`) : "";
export const SHORT_NAME = /[^_]+$/;
const TASKS_MAX = 200;

function taskRow(task, now, isOnNode) {
  const hasFailed = task.standing === "bad" && task.why;
  const name = link("task", task.id, isOnNode ? task.name : SHORT_NAME.exec(task.name)[0]);
  if (task.canary) name.append(" ", el("span", { class: "tag" }, "canary"));
  const placement = isOnNode ? "" : task.node_name ? `on ${task.node_name}` : "not assigned to a node";
  return el(
    "li",
    { class: "row task" },
    statusIcon(task.standing),
    name,
    el("span", {}, hasFailed ? task.why : `${task.state}${formatTaskAge(task, now)}${task.why ? `: ${task.why}` : ""}`),
    el("span", { class: "faint" }, placement),
    task.state === "running" &&
      can(task, "shell") &&
      el(
        "a",
        { class: "acts", href: address("task", task.id, "shell"), "aria-label": `Open a shell in ${task.name}` },
        "Shell",
      ),
  );
}

const RANKS = ["bad", "warn", "wait", "good", "done"];
export function tasks(list, now, isOnNode) {
  const sorted = list.toSorted(
    (a, b) =>
      RANKS.indexOf(a.standing) - RANKS.indexOf(b.standing) ||
      a.name.localeCompare(b.name, undefined, { numeric: true }) ||
      b.since - a.since,
  );
  const more = sorted.length - TASKS_MAX;
  return [
    el(
      "ul",
      {},
      sorted.slice(0, TASKS_MAX).map((task) => taskRow(task, now, isOnNode)),
    ),
    more > 0 && el("p", { class: "none" }, `and ${more} more`),
  ];
}

// -- Backup coverage: whether data is off the server. `kind` is "cluster", "stack", "volume", or "database".

export const coverageOf = (kind, id) => renderExtensions("backupCoverage", kind, id)[0];

export const formatCoverage = ({ standing, label, as_of: at }, now) =>
  at ? `${label}${standing === "warn" ? "; last copy" : " as of"} ${ago(now - at)}` : label;

export function coverageList(kind, id, now) {
  const list = renderExtensions("backupCoverage", kind, id);
  const entry = (each, at) => {
    const isRepeated = at > 0 && each.problem === list[at - 1].problem;
    return el(
      "li",
      {},
      el("p", {}, el("b", {}, capitalize(each.subject || "the data")), `: ${formatCoverage(each, now)}.`),
      each.problem && !isRepeated && el("p", {}, withInlineCode(sentence(each.problem))),
      each.remedy && !isRepeated && el("p", { class: "remedy" }, withInlineCode(sentence(each.remedy))),
    );
  };
  const color = list.some((each) => each.standing === "warn") ? "warn" : "";
  const attributes = { class: `coverage group ${color}`, "aria-label": "Backup coverage" };
  return list.length > 0 && el("ul", attributes, list.map(entry));
}

// -- Diagnostics: findings, last log lines, and remedies

const reason = (subject, text, remedy, isEffect) =>
  el(
    "li",
    {},
    el("p", {}, isEffect && "As a result: ", el("b", {}, subject), " ", withInlineCode(endSentence(text))),
    remedy && el("p", { class: "remedy" }, "Suggested fix: ", withInlineCode(remedy)),
  );

function finding({ subject, is_group: isGroup, waits_for: cause, outcome, mend: remedy }) {
  const verb = isGroup ? "are waiting" : "is waiting";
  return reason(subject, outcome || `${verb} for ${cause}`, remedy);
}

export const readDiagnosis = ({ id }) => liveQuery(`/ui/why/${encodeURIComponent(id)}`) ?? {};

// Explanations that aren't problems, such as the reason for the number of replicas.
export function notes(item) {
  const { notes: list = [] } = readDiagnosis(item);
  const note = (text) => el("li", {}, withInlineCode(sentence(text)));
  return list.length > 0 && el("ul", { class: "notes", id: "notes" }, list.map(note));
}

export function diagnostics(item) {
  const { issues = [], findings: all = [], last_words: logLines = [], loadError } = readDiagnosis(item);
  if (loadError) return el("p", { class: "none" }, loadError);
  // The progress of a canary release has its own section.
  const findings = all.filter((entry) => !entry.in_issue && !(item.canary && entry.waits_for.endsWith(item.update)));
  if (!issues.length && !findings.length && !logLines.length) return "";
  const color = ["bad", "warn"].includes(item.standing) ? item.standing : "";
  return el(
    "section",
    { class: `reasons ${color}`, "aria-label": "Diagnostics" },
    logLines.length > 0 && [el("h3", {}, "Last log lines"), el("pre", {}, logLines.join("\n"))],
    el(
      "ul",
      {},
      issues.map(({ name, text, mend, effect }) => reason(`${name}:`, text, mend, effect)),
      findings.map(finding),
    ),
  );
}
