// The parts of a service's panel that scale it and that control a canary release.

import { button, el } from "./dom.js";
import { requestRender } from "./lists.js";
import { liveQuery } from "./query_cache.js";
import { renderPreview, section } from "./components.js";
import { confirm, runAction } from "./dialogs.js";
import { formatDuration, pluralize } from "./format.js";
import * as api from "./api.js";

// The scale control is a form with one field, and has the same preview as the service's form. For an autoscaled
// service, a number pins the service, which keeps its range and targets.
const pendingScale = { id: "", number: 0 };
export function scaleControl({ id, desired, name, scaling }) {
  const isAutoscaling = Boolean(scaling) && !scaling.pinned,
    isEdited = pendingScale.id === id && (isAutoscaling || pendingScale.number !== desired),
    target = isEdited ? pendingScale.number : desired;
  const path = `service/${encodeURIComponent(id)}`,
    resize = { replicas: String(target) };
  const fetchPreview = (changes) => api.preview(`/ui/plan/${path}`, { changes });
  const preview = isEdited && liveQuery(`scale ${id} ${target}`, () => fetchPreview(resize)),
    problem = preview?.loadError || preview?.problem;
  const step = (by) => () => {
    Object.assign(pendingScale, { id, number: Math.max(0, target + by) });
    requestRender();
  };
  // Pinning the current number and resuming have no preview to show.
  const apply = (changes, successText, previewed) => () =>
    runAction(async () => {
      const { version } = previewed || (await fetchPreview(changes));
      await api.request("POST", `/ui/form/${path}`, { version, changes });
      pendingScale.id = "";
    }, successText);
  const tasks = pluralize(target, "task");
  const scale = apply(resize, scaling ? `Pinned ${name} at ${tasks}` : `Scaling ${name} to ${tasks}`, preview);
  const disabled = isEdited && (!preview || Boolean(problem)),
    attributes = { class: isEdited && "first", id: "scale", disabled };
  return el(
    "div",
    { class: "scale" },
    button("−", step(-1), { "aria-label": "Scale down", id: "less" }),
    el("output", { "aria-label": "Tasks" }, String(target)),
    button("+", step(1), { "aria-label": "Scale up", id: "more" }),
    (isEdited || (isAutoscaling && target > 0)) &&
      button(isAutoscaling ? `Pin at ${target}` : "Apply", scale, attributes),
    scaling?.pinned &&
      button("Resume autoscaling", apply({ sizing: "auto" }, `Resumed autoscaling of ${name}`), { id: "resume" }),
    el(
      "div",
      { class: "plan", role: "status", id: "scale-preview" },
      preview?.effects && renderPreview({ ...preview, changes: [] }),
      problem && el("p", { class: "bad" }, problem),
    ),
  );
}

export function describeScaling({ scaling, desired }) {
  if (!scaling) return "";
  const { min, max, targets, pinned, delay } = scaling;
  const range = `between ${min} and ${max} replicas`,
    aim = targets.length ? ` Target per task: ${targets.join(", ")}.` : "";
  const text = pinned
    ? `Pinned at ${pluralize(desired, "replica")}. When autoscaling resumes, it scales ${range}.`
    : `Autoscales ${range}${min === 0 ? `, and sleeps after ${formatDuration(delay)} without load` : ""}.`;
  return el("p", { class: "faint", id: "scaling" }, text + aim);
}

// -- Canary releases

function describeStep({ steps, step, started, paused }, index, now) {
  const { manual, duration } = steps[index];
  if (index < step) return "done";
  if (index > step) return manual ? "manual" : formatDuration(duration);
  if (paused) return "paused";
  if (!started) return "starting tasks";
  if (manual) return "waiting for promotion";
  const remaining = started + duration - now;
  return remaining >= 1 ? `about ${formatDuration(remaining)} left` : "collecting responses";
}

export function confirmAbort(item) {
  confirm(
    `Abort the update of ${item.name}?`,
    "The service returns to its previous version, and the tasks of the new version stop.",
    "Abort update",
    () => api.controlUpdate(item, "abort"),
    `Rolling back ${item.name}`,
  );
}

function canaryActions(item) {
  const { name, canary } = item,
    next = canary.steps[canary.step + 1];
  const promote = (verb, successText) => () => runAction(() => api.controlUpdate(item, verb), successText);
  const rollOut = `Rolling out the new version of ${name}`;
  return el(
    "div",
    { class: "do" },
    button(
      next ? `Promote to ${next.percent}%` : "Promote and roll out",
      promote("promote", next ? `Promoting ${name} to ${next.percent}%` : rollOut),
      { class: "first", id: "promote" },
    ),
    next &&
      button(
        "Promote fully…",
        () =>
          confirm(
            `Skip the remaining steps of ${name}?`,
            "The new version replaces every task without further comparison with the stable version.",
            "Promote fully",
            () => api.controlUpdate(item, "promote-fully"),
            rollOut,
          ),
        { id: "promote-fully" },
      ),
    button("Abort…", () => confirmAbort(item), { class: "danger", id: "abort" }),
  );
}

// `details` has the leader's comparison of the two versions.
export function canarySection(item, now, details) {
  const { canary } = item;
  const step = ({ percent }, index) =>
    el(
      "li",
      { class: index < canary.step && "finished", "aria-current": index === canary.step && "step" },
      el("b", {}, `${percent}%`),
      el("span", {}, describeStep(canary, index, now)),
    );
  return section(
    `Canary release: step ${canary.step + 1} of ${canary.steps.length}`,
    el("ol", { class: "steps", "aria-label": "Share of traffic in each step" }, canary.steps.map(step)),
    details,
    api.hasRole("operator") && canaryActions(item),
  );
}
