// The Jobs, Storage, Secrets, and Nodes pages. Each page's title is a one-line status summary.

import { el, statusIcon, withInlineCode } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { coverageList, coverageOf, formatCoverage } from "./components.js";
import {
  copyBox,
  matchesAll,
  group,
  hostUsage,
  isNodeInactive,
  link,
  meter,
  nodeIcon,
  filterTerms,
  title,
  toolbar,
} from "./lists.js";
import { registryLogins } from "./registry_logins.js";
import { request, hasRole, me } from "./api.js";
import { ago, bytes, capitalize, pluralize, day, percent } from "./format.js";
import { formatDuration, formatRelativeTime, formatSchedule } from "./format.js";

// -- Jobs, ordered by next run

export const runBars = (runs) =>
  el(
    "span",
    { class: "bars", role: "img", "aria-label": describeRuns(runs) },
    runs
      .toReversed()
      .map((run) => el("i", { class: run.standing, title: `${day(run.at)}${run.why ? `: ${run.why}` : ""}` })),
  );

function describeRuns(runs) {
  if (!runs.length) return "no runs yet";
  const failures = runs.filter((run) => run.standing === "bad").length;
  return `${pluralize(failures, "failure")} in the last ${pluralize(runs.length, "run")}`;
}

function when({ next, runs: [last] }, now) {
  if (next) return `next ${formatRelativeTime(next, now)}`;
  if (!last) return "never";
  return last.standing === "wait" ? "running" : `finished ${ago(now - last.at - last.took)}`;
}

// The reason for a warning, on its own line below the row.
const reason = ({ standing: status, why }) =>
  ["bad", "warn", "wait"].includes(status) && why && el("p", { class: `why ${status}` }, withInlineCode(why));

const jobRow = (job, now) =>
  el(
    "li",
    { class: "row job" },
    statusIcon(job.standing),
    link("service", job.id, job.name),
    el("span", {}, formatSchedule(job.schedule)),
    el("span", { class: "when" }, when(job.schedule, now)),
    runBars(job.schedule.runs),
    reason(job),
  );

export function jobs(state) {
  const { now } = state,
    terms = filterTerms(),
    all = state.services.filter((service) => service.schedule);
  const upcoming = all.filter((job) => job.schedule.next).toSorted((a, b) => a.schedule.next - b.schedule.next);
  const failed = all.filter((job) => job.standing === "bad");
  const found = [...failed, ...upcoming, ...all].filter(
    (job, at, every) => every.indexOf(job) === at && matchesAll(terms, job.name),
  );
  const next = upcoming.length
    ? `Next: ${upcoming[0].name}, in ${formatDuration(upcoming[0].schedule.next - now)}`
    : "No upcoming runs";
  const text = failed.length === 1 ? `${failed[0].name} failed` : failed.length ? `${failed.length} jobs failed` : next;
  const legend = "Jobs run to completion. The bars show recent runs, from oldest to newest.";
  const subtitle = failed.length ? `${next}. ${legend}` : legend;
  const rows = (list) => list.map((job) => jobRow(job, now));
  if (!all.length) {
    return [
      title(
        "",
        "No jobs yet",
        "A job runs to completion, such as a nightly report or a one-time import.",
        ...toolbar(),
      ),
    ];
  }
  return [
    title(failed.length ? "bad" : "", text, subtitle, ...toolbar()),
    el("ul", { class: "group alone" }, rows(found.filter((job) => !job.system))),
    found.some((job) => job.system) && group("System", "", ...rows(found.filter((job) => job.system))),
    !found.length && el("p", { class: "none" }, "No jobs match the filter."),
  ];
}

// -- Storage (volumes and their backups), and secrets and configs

const usedBy = (names) => (names.length ? `used by ${names.join(", ")}` : "unused");

function volumeRow(volume, now) {
  const coverage = coverageOf("volume", volume.id),
    { standing } = volume.why ? volume : (coverage ?? volume),
    saved = coverage ? formatCoverage(coverage, now) : volume.system && "managed by swarmbus";
  const users = volume.system && !volume.used_by.length ? "used by swarmbus" : usedBy(volume.used_by);
  const placement = volume.node_name ? `, on ${volume.node_name}` : volume.driver && `, driver ${volume.driver}`;
  return el(
    "li",
    { class: "row volume" },
    statusIcon(standing, standing === "done" ? "" : undefined),
    link("volume", volume.id, volume.name),
    el("span", { class: `when ${standing === "warn" ? "warn" : ""}` }, saved),
    el("span", { class: "faint" }, `${users}${placement}`),
    el("span", { class: "size" }, volume.size ? bytes(volume.size) : ""),
    reason(volume),
  );
}

function filteredGroup(name, list, draw, emptyText, more) {
  const terms = filterTerms(),
    found = list.filter((item) => matchesAll(terms, item.name, ...item.used_by));
  return group(name, more, ...(list.length ? found.map(draw) : [el("li", { class: "none" }, emptyText)]));
}

export function data({ volumes, pages, now }) {
  const system = volumes.filter((volume) => volume.system),
    own = volumes.filter((volume) => !volume.system);
  const draw = (volume) => volumeRow(volume, now);
  const heading = pages.data ? "Storage needs attention" : own.length ? pluralize(own.length, "volume") : "No volumes yet";
  return [
    title(pages.data, heading, "Volumes and their backups.", ...toolbar()),
    coverageList("cluster", "all", now),
    filteredGroup("Volumes", own, draw, "A volume is created when a service first mounts it."),
    system.length > 0 && filteredGroup("System", system, draw),
  ];
}

export function secretsPage({ secrets, configs, now }) {
  const payload = (kind) => (item) =>
    el(
      "li",
      { class: "row plainly" },
      link(kind, item.name, item.name),
      el("span", { class: "faint" }, usedBy(item.used_by)),
      el("span", { class: "when" }, item.updated ? `updated ${ago(now - item.updated)}` : ""),
    );
  const newLink = (kind) =>
    hasRole("operator") && el("a", { href: `#/new/${kind}`, "aria-label": `New ${kind}` }, "New");
  const part = (name, kind, list, emptyText) => filteredGroup(name, list, payload(kind), emptyText, newLink(kind));
  return [
    title("", `${pluralize(secrets.length, "secret")} and ${pluralize(configs.length, "config")}`, "", ...toolbar()),
    part("Secrets", "secret", secrets, "Secrets hold passwords and keys that tasks read as files."),
    part("Configs", "config", configs, "Configs hold files that tasks read, such as nginx.conf."),
    registryLogins(),
  ];
}

// -- Nodes

const SERVICES_MAX = 8;
const RANKS = ["bad", "warn", "wait", "good", "done"];

export function meters(node, state) {
  const host = hostUsage(node, state),
    [cpus, memory] = state.use.nodes[node.id]?.at(-1) ?? [];
  const note = (text) => el("p", { class: "faint" }, text);
  const tasks = cpus !== undefined && note(`Tasks use ${cpus.toFixed(2)} CPU and ${bytes(memory)}.`);
  if (!host) return [note("Host CPU and memory usage is unknown."), tasks];
  const cpuShare = host.cpus_used / host.cpus;
  return [
    meter(
      "Host CPU",
      cpuShare,
      `${percent(cpuShare)} of ${pluralize(host.cpus, "core")}`,
      (node.cpus_reserved * node.cpus) / host.cpus,
    ),
    meter(
      "Host memory",
      host.memory_used / host.memory,
      `${bytes(host.memory_used)} of ${bytes(host.memory)}`,
      (node.memory_reserved * node.memory) / host.memory,
    ),
    host.disks.map(({ path, size, used }) => [
      meter("Disk", used / size, `${bytes(used)} of ${bytes(size)}`, 0, path),
      host.disks.length > 1 && el("p", { class: "faint path", "aria-hidden": "true" }, path),
    ]),
    tasks,
  ];
}

export function nodeStatus(node, now) {
  const since = node.since ? ` for ${formatDuration(now - node.since)}` : "";
  if (node.why) return capitalize(node.why.replace(/^is /, ""));
  if (node.standing === "done") return "Down for so long that it isn't expected to return";
  const inactive = { drain: "Drained: runs no tasks", pause: "Paused: accepts no new tasks" }[node.availability];
  if (inactive) return inactive;
  return `${capitalize(node.state)}${since}`;
}

function card(node, tasks, state) {
  const services = [...Map.groupBy(tasks, (task) => task.service)]
    .map(([name, serviceTasks]) => ({
      name,
      number: serviceTasks.length,
      rank: Math.min(...serviceTasks.map((task) => RANKS.indexOf(task.standing))),
    }))
    .sort((a, b) => a.rank - b.rank || a.name.localeCompare(b.name));
  const names = services
    .slice(0, SERVICES_MAX)
    .flatMap(({ name, number, rank }, at) => [
      at ? ", " : "",
      el("span", { class: rank ? "" : "bad" }, `${name}${number > 1 ? ` ×${number}` : ""}`),
    ]);
  const more = services.length > SERVICES_MAX && ` and ${services.length - SERVICES_MAX} more`;
  const role = [node.leader ? "leader" : node.role, node.addr].filter(Boolean).join(" · ");
  return el(
    "li",
    { class: `node ${node.standing}` },
    el("div", { class: "head" }, nodeIcon(node), link("node", node.id, node.name), el("span", {}, role)),
    node.standing !== "good" && el("p", { class: node.standing }, withInlineCode(`${nodeStatus(node, state.now)}.`)),
    node.state === "ready" && meters(node, state),
    el(
      "p",
      { class: "here" },
      services.length ? `${pluralize(services.length, "service")}: ` : "No tasks.",
      names,
      more,
    ),
  );
}

function nodesSummary(nodes) {
  const some = (found, singular = "is", plural = "are") => {
    const more = found.length > 3 ? ` and ${found.length - 3} more` : "";
    return `${found
      .map((node) => node.name)
      .slice(0, 3)
      .join(", ")}${more} ${found.length === 1 ? singular : plural}`;
  };
  const failing = nodes.filter((node) => node.standing === "bad"),
    warned = nodes.filter((node) => node.standing === "warn"),
    upcoming = nodes.filter((node) => node.standing === "wait" && !isNodeInactive(node));
  if (failing.length)
    return ["bad", `${some(failing)} ${failing.every((node) => node.state === "down") ? "down" : "failing"}`];
  if (warned.length) return ["warn", `${some(warned, "needs", "need")} attention`];
  if (upcoming.length)
    return ["wait", `${some(upcoming)} ${upcoming[0].state === "restarting" ? "restarting" : "not ready yet"}`];
  const inactive = nodes.find(isNodeInactive);
  if (inactive) return ["", `${inactive.name} isn't accepting new tasks`];
  if (nodes.length < 3) return ["", nodes.length === 1 ? "One node is ready" : "Both nodes are ready"];
  return ["", `All ${nodes.length} nodes are ready`];
}

// Returns the command that joins a worker. Only admins can read the join token.
async function joinCommand() {
  const [{ JoinTokens: tokens }, { Swarm: swarmInfo }] = await Promise.all([
    request("GET", "/swarm"),
    request("GET", "/info"),
  ]);
  const [{ Addr: addr } = {}] = swarmInfo.RemoteManagers ?? [];
  return tokens && addr ? `supervisor up --detach --join-addr ${addr} --join-token ${tokens.Worker}` : "";
}

function addNodeSection() {
  const command = hasRole("admin") && liveQuery("join", joinCommand);
  return el(
    "section",
    { class: "group" },
    el("h2", {}, "Add a node"),
    el(
      "p",
      {},
      "Run this command where you have SSH access to both the cluster and the new host. " +
        "It installs swarmbus on the new host and joins it to the cluster.",
    ),
    copyBox("swarmctl node add root@ADDRESS"),
    typeof command === "string" &&
      command &&
      el(
        "details",
        {},
        el("summary", { id: "by-token" }, "If swarmbus is already installed"),
        el("p", {}, "Run this command on the new host. Keep the token secret: anyone who has it can join the cluster."),
        copyBox(command),
      ),
  );
}

export function nodes(state) {
  const present = state.nodes.filter((node) => node.standing !== "done"),
    terms = filterTerms();
  const found = state.nodes.filter((node) => matchesAll(terms, node.name, node.addr, node.labels, node.role));
  const byNode = Map.groupBy(
    state.tasks.filter((task) => task.wanted && task.node),
    (task) => task.node,
  );
  const { reachable, managers } = state;
  const reachability = `${reachable} of ${pluralize(managers, "manager")} reachable`;
  const subtitle = `${reachability}. Bars include all processes on the host, and markers show reservations.`;
  return [
    title(...nodesSummary(present), subtitle, ...toolbar()),
    el(
      "ul",
      { class: "cards nodes" },
      found.map((node) => card(node, byNode.get(node.id) ?? [], state)),
    ),
    (hasRole("admin") || !me.role) && addNodeSection(),
  ];
}
