// A timeline of a service's tasks, with one lane per slot or node. Shows update progress and when tasks exited.

import { el } from "./dom.js";
import { ago, clock } from "./format.js";

const ENDED = new Set(["complete", "shutdown", "failed", "rejected", "orphaned"]),
  LANES_MAX = 40;
const RECENT_S = 900;

// Returns the timeline's start: shortly before the last update if that was recent, otherwise at most one hour ago.
function startTime(service, tasks, now) {
  const first = Math.min(now - 1, ...tasks.map((task) => task.created));
  const updateStart = service.update_started;
  if (!updateStart || now - updateStart > RECENT_S) return Math.max(first, now - 3600);
  return Math.max(first, updateStart - Math.max(5, (now - updateStart) * 0.25));
}

export function timeline(service, tasks, now) {
  const start = startTime(service, tasks, now);
  // A canary task runs at the same time as the stable task in its slot, so it has its own lane.
  const lanes = Map.groupBy(tasks, (task) => `${task.slot || task.node_name || "?"}${task.canary ? " new" : ""}`);
  const toPercent = (at) => Math.min(100, Math.max(0, ((at - start) / (now - start)) * 100));
  const sorted = [...lanes].sort(([a], [b]) => a.localeCompare(b, undefined, { numeric: true }));
  const rows = sorted.slice(0, LANES_MAX).map(([name, laneTasks]) => {
    const track = el("span", { class: "track" });
    for (const task of laneTasks) {
      const endTime = ENDED.has(task.state) ? task.since : now;
      if (endTime < start) continue;
      const barStatus = ["bad", "wait"].includes(task.standing)
        ? task.standing
        : task.version === service.version
          ? "good"
          : "done";
      const until = ENDED.has(task.state) ? ` to ${clock(endTime)}` : "";
      const tooltip = `version ${task.version}, ${task.state}, from ${clock(task.created)}${until}`;
      const bar = el("i", { class: barStatus, title: tooltip });
      bar.style.left = `${toPercent(task.created)}%`;
      bar.style.width = `${toPercent(endTime) - toPercent(task.created)}%`;
      track.append(bar);
    }
    return el("div", { class: "lane" }, el("span", {}, name), track);
  });
  const more = sorted.length - LANES_MAX,
    label = `Tasks since ${clock(start)}: ${service.running} of ${service.desired} running`;
  return el(
    "div",
    { class: "timeline", role: "img", "aria-label": label },
    rows,
    el("div", { class: "axis" }, el("span", {}, ago(now - start)), el("span", {}, "now")),
    more > 0 && el("p", {}, `and ${more} more`),
  );
}
