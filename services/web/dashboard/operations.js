// Shows the commands that the server runs in the background: their progress, their outcome, and how to finish them.
// Only the server that runs a command reports it, and any other reports its stored operation once that exists. So the
// browser remembers each running command, and shows its outcome as unknown while no server reports either.

import { button, el, statusIcon, withInlineCode } from "./dom.js";
import { copyBox, requestRender } from "./lists.js";
import { me, site } from "./api.js";
import { ago, formatDuration, parseWarning } from "./format.js";

const UNREPORTED_S = 30;
const DISMISSED_MAX = 100;
const PROGRESS_LINES = 6;
const STATES = {
  running: ["wait", "running"],
  succeeded: ["good", "finished"],
  failed: ["bad", "failed"],
  interrupted: ["warn", "interrupted"],
  unknown: ["warn", "outcome unknown"],
};
const ADVICE = {
  interrupted: "No data is lost, and the cluster may have continued the work. To follow it, run this command:",
  unknown:
    "The dashboard's server no longer reports this operation, and may have stopped. No data is lost. " +
    "Check the result below. If the work is unfinished, run this command:",
};
const CONTINUES = "It continues if you close this page.";
const CONTINUES_LOCALLY = "You can close this page, but keep `swarmctl dashboard` running.";
let memory = null,
  checkedAt = 0,
  isServerStopped = false;

const storageKey = () => `swarmbus-operations ${me.name}`;

function recall() {
  if (memory?.key !== storageKey()) {
    const { running = [], dismissed = [] } = JSON.parse(localStorage.getItem(storageKey()) ?? "{}");
    memory = { key: storageKey(), known: new Map(running.map((each) => [each.id, each])), dismissed };
  }
  return memory;
}

function save() {
  const { key, known, dismissed } = recall();
  const running = [...known.values()].filter((each) => each.state === "running");
  const stored = running.map((each) => ({ ...each, progress: "" }));
  localStorage.setItem(key, JSON.stringify({ running: stored, dismissed: dismissed.slice(-DISMISSED_MAX) }));
}

export function recordOperations(reported, isStopped = false) {
  const { known, dismissed } = recall();
  isServerStopped = isStopped;
  checkedAt = Date.now() / 1000;
  const isSameWork = (a, b) =>
    a.subjects.some((name) => b.subjects.includes(name)) && (b.state === "running" || b.ended_at >= a.started_at);
  for (const each of known.values())
    if (each.state === "running" && reported.some((other) => isSameWork(each, other))) known.delete(each.id);
  for (const each of reported) if (!dismissed.includes(each.id)) known.set(each.id, { ...each, seenAt: checkedAt });
  save();
}

export function listOperations() {
  const isLost = (each) => each.state === "running" && (isServerStopped || checkedAt - each.seenAt > UNREPORTED_S);
  return [...recall().known.values()]
    .map((each) => (isLost(each) ? { ...each, state: "unknown" } : each))
    .toSorted((a, b) => b.started_at - a.started_at);
}

export const isDismissed = ({ id }) => recall().dismissed.includes(id);

function dismiss({ id, state }) {
  recall().known.delete(id);
  if (state !== "unknown") recall().dismissed.push(id); // an unknown outcome may still be reported
  save();
  requestRender();
}

export function operationBox(operation, now, ...actions) {
  const { id, title, state, by, progress, result, command } = operation,
    [status, words] = STATES[state],
    isRunning = state === "running";
  const time = isRunning
    ? ` for ${formatDuration(now - operation.started_at)}`
    : operation.ended_at > 0 && ` ${ago(now - operation.ended_at)}`;
  const output = isRunning ? progress.split("\n").slice(-PROGRESS_LINES).join("\n") : `${progress}\n${result}`.trim();
  const warnings = progress.split("\n").map(parseWarning).filter(Boolean),
    warning = (line) => el("p", { class: "warn" }, withInlineCode(line));
  const summary = [el("b", {}, title), `: ${words}`, time, by && by !== me.name && ` (started by ${by})`];
  return el(
    "li",
    { id: `operation-${id}`, class: `operation reasons ${["bad", "warn"].includes(status) ? status : ""}` },
    el("p", {}, statusIcon(status, ""), el("span", {}, summary)),
    state === "succeeded"
      ? [warnings.map(warning), el("details", {}, el("summary", {}, "Output"), el("pre", {}, output))]
      : output && el("pre", {}, output),
    isRunning && el("p", { class: "faint" }, withInlineCode(site.is_local ? CONTINUES_LOCALLY : CONTINUES)),
    ADVICE[state] && [el("p", {}, ADVICE[state]), copyBox(command)],
    !isRunning &&
      el(
        "div",
        { class: "do" },
        actions,
        button("Dismiss", () => dismiss(operation), { "aria-label": `Dismiss: ${title}` }),
      ),
  );
}
