// The parts of a service's panel that scale it and that control a canary release.

import { button, el } from "./dom.js";
import { requestRender } from "./lists.js";
import { section } from "./components.js";
import { confirm, runAction } from "./dialogs.js";
import { formatDuration, pluralize } from "./format.js";
import * as api from "./api.js";

// The scale control shows the effect of a change before the user applies it. For an autoscaled service, a number pins
// the service, which keeps its range and targets.
const pendingScale = { id: "", number: 0 };
export function scaleControl({ id, desired, name, scaling }) {
  const isEdited = pendingScale.id === id,
    target = isEdited ? pendingScale.number : desired,
    delta = target - desired,
    isAutoscaling = Boolean(scaling) && !scaling.pinned;
  const step = (by) => () => {
    Object.assign(pendingScale, { id, number: Math.max(0, target + by) });
    requestRender();
  };
  const apply = (change, successText) => () =>
    runAction(async () => {
      await change();
      pendingScale.id = "";
    }, successText);
  const tasks = pluralize(target, "task");
  const scale = apply(
    () => api.scale(id, target, Boolean(scaling)),
    scaling ? `Pinned ${name} at ${tasks}` : `Scaling ${name} to ${tasks}`,
  );
  const effects = [
    delta !== 0 && `${delta > 0 ? "Starts" : "Stops"} ${pluralize(Math.abs(delta), "task")}. `,
    isEdited && isAutoscaling && "Suspends autoscaling. ",
    isEdited && isAutoscaling && target === 0 && "Requests won't wake the service. ",
  ];
  return el(
    "div",
    { class: "scale" },
    button("−", step(-1), { "aria-label": "Scale down", id: "less" }),
    el("output", { "aria-label": "Tasks" }, String(target)),
    button("+", step(1), { "aria-label": "Scale up", id: "more" }),
    el("span", { class: "plan", role: "status" }, effects),
    isAutoscaling
      ? (isEdited || target > 0) && button(`Pin at ${target}`, scale, { class: isEdited && "first", id: "scale" })
      : delta !== 0 && button("Apply", scale, { class: "first", id: "scale" }),
    scaling?.pinned &&
      button(
        "Resume autoscaling",
        apply(() => api.resumeAutoscaling(id), `Resumed autoscaling of ${name}`),
        { id: "resume" },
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
