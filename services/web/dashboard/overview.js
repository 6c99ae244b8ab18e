// The Overview page: issues, then services, then upcoming events. Color is reserved for problems.

import { icon, el, statusIcon, withInlineCode } from "./dom.js";
import {
  copyBox,
  count,
  hostUsage,
  requestRender,
  matchesAll,
  group,
  link,
  meter,
  nodeIcon,
  endpoints,
  shortName,
  filterTerms,
  tasksOf,
  title,
  toolbar,
  formatUsage,
} from "./lists.js";
import { coverageList } from "./components.js";
import { hasRole } from "./api.js";
import { capitalize, endSentence, formatSchedule, percent, pluralize, sentence } from "./format.js";
import { formatShortTime, formatDuration } from "./format.js";
import { extendTable, renderExtensions } from "./extensions.js";

const MAX_ISSUES = 6; // more would push the services off the screen
const MAX_EVENTS = 8;
const SHORT_NODE_NAME_MAX = 6; // a longer name doesn't fit next to the usage bars

function issueRow(entry, now) {
  const text = `${entry.text}${entry.since ? `; ongoing for ${formatDuration(now - entry.since)}` : ""}`;
  return el(
    "li",
    { class: `row issue ${entry.severity}${entry.effect ? " effect" : ""}` },
    statusIcon(entry.severity),
    entry.kind
      ? link(entry.kind, entry.id, entry.name, { id: `issue-${entry.key}` })
      : el("b", { class: "name" }, entry.name),
    el(
      "div",
      {},
      el(
        "p",
        {},
        entry.effect && el("span", { class: "faint" }, "As a result: "),
        withInlineCode(endSentence(text)),
      ),
      entry.words && el("code", { class: "words" }, entry.words.split("\n").at(-1)),
      entry.mend && el("p", { class: "remedy" }, withInlineCode(sentence(entry.mend))),
      renderExtensions("issueActions", entry),
    ),
    entry.kind && icon("go"),
  );
}

export function issueList(issues, now, maxRows = MAX_ISSUES) {
  const rows = issues.map((entry) => issueRow(entry, now)),
    more = rows.length - maxRows;
  if (!rows.length) return "";
  return el(
    "section",
    { class: "issues", "aria-label": "Needs attention" },
    el("h2", {}, "Needs attention"),
    el("ul", {}, rows.slice(0, maxRows)),
    more > 0 &&
      collapsible("issues", el("summary", { id: "more-issues" }, `and ${more} more`), () => rows.slice(maxRows)),
  );
}

export const row = (service, state) =>
  el(
    "li",
    { class: "row service" },
    statusIcon(service.standing, service.standing === "done" ? service.why : undefined),
    link("service", service.id, shortName(service)),
    service.schedule ? el("span", { class: "count faint" }, "job") : count(service),
    el("span", { class: "place" }, service.schedule ? formatSchedule(service.schedule) : endpoints(service, state)),
    el("span", { class: "used" }, formatUsage(service, state)),
    ["wait", "done"].includes(service.standing) &&
      (service.why || service.update) &&
      el("p", { class: "why" }, service.why || service.update),
  );

// -- Collapsible sections, whose rows aren't rendered until they are expanded

const opened = new Set();
function collapsible(name, summary, rows, attributes = {}) {
  const isOpen = opened.has(name);
  summary.onclick = () => {
    opened[opened.has(name) ? "delete" : "add"](name);
    requestRender();
  };
  return el("details", { open: isOpen, ...attributes }, summary, el("ul", {}, isOpen && rows()));
}

// With more services than this, healthy stacks are collapsed.
const COLLAPSE_THRESHOLD = 40;
const STATUS_TERMS = { bad: "failing", warn: "needs attention", wait: "waiting" };
const searchTerms = (service, state) => [
  service.name,
  service.runs,
  STATUS_TERMS[service.standing] ?? "",
  ...service.ports.flat(),
  ...Object.values(service.websites),
  ...tasksOf(service, state)
    .filter((task) => task.wanted)
    .map((task) => task.node_name),
];

const byName = (services) => services.toSorted((a, b) => a.name.localeCompare(b.name, undefined, { numeric: true }));

export const stackNamed = (name, state) => state.stacks.find((stack) => stack.name === name);

function collapsedStack(name, members, state) {
  const all = members.length === 1 ? "running" : `all ${members.length} running`;
  const heading = el("h2", {}, name || "No stack", el("small", {}, all));
  const whole = () =>
    name &&
    el(
      "li",
      { class: "row plainly" },
      link("stack", name, "Stack details"),
      el("span", { class: "faint" }, "includes combined logs"),
    );
  const rows = () => [whole(), ...byName(members).map((service) => row(service, state))];
  return collapsible(`stack ${name}`, el("summary", { id: `fold-${name}` }, heading), rows, { class: "group" });
}

// In a long list, a stack with problems shows only its unhealthy services and collapses the rest.
function expandedStack(name, members, state, isShort) {
  const isCollapsible = (service) => !isShort && service.standing === "good",
    healthy = members.filter(isCollapsible);
  const logs = `#/stack/${encodeURIComponent(name)}/logs`;
  const stack = stackNamed(name, state);
  const section = group(
    name ? link("stack", name, name) : "No stack",
    name && el("a", { href: logs, "aria-label": `Logs for ${name}` }, "Logs"),
    ...byName(members.filter((service) => !isCollapsible(service))).map((service) => row(service, state)),
  );
  // The list of issues already explains the other states.
  if (["wait", "done"].includes(stack?.standing)) section.firstChild.after(el("p", { class: "why" }, capitalize(stack.why)));
  const rest = () => byName(healthy).map((service) => row(service, state));
  const summary = el("summary", { id: `rest-${name}` }, `and ${healthy.length} more running`);
  if (healthy.length) section.append(collapsible(`rest of ${name}`, summary, rest));
  return section;
}

// The services that swarmbus runs for itself. They are collapsed unless one has a problem or matches the filter.
function systemGroup(members, state, isFiltered) {
  if (!members.length) return "";
  const rows = () => byName(members).map((service) => row(service, state));
  if (isFiltered || members.some((service) => ["bad", "warn"].includes(service.standing)))
    return group("System", "", ...rows());
  const heading = el("h2", {}, "System", el("small", {}, pluralize(members.length, "service")));
  return collapsible("system", el("summary", { id: "system-services" }, heading), rows, { class: "group" });
}

function serviceGroups(state, terms) {
  const found = state.services.filter((service) => !terms.length || matchesAll(terms, ...searchTerms(service, state)));
  const system = found.filter((service) => service.system),
    own = found.filter((service) => !service.system && !service.schedule);
  const none = terms.length ? !system.length && "No services match the filter." : "No services yet.";
  return [
    own.length ? stacks(own, state, terms) : none && el("p", { class: "none" }, none),
    systemGroup(system, state, terms.length > 0),
  ];
}

function stacks(found, state, terms) {
  const isShort = terms.length > 0 || state.services.length <= COLLAPSE_THRESHOLD;
  const groups = [...Map.groupBy(found, (service) => service.stack)].sort(([a], [b]) => !a - !b || a.localeCompare(b));
  return groups.map(([name, members]) =>
    !isShort && [stackNamed(name, state) ?? [], members].flat().every((each) => each.standing === "good")
      ? collapsedStack(name, members, state)
      : expandedStack(name, members, state, isShort),
  );
}

const nodes = (state) =>
  state.nodes
    .filter((node) => node.standing !== "done")
    .map((node) => {
      const host = hostUsage(node, state);
      const part = (name, used, whole) => meter("", used / whole, percent(used / whole), 0, name);
      const status = node.availability === "active" ? node.state : node.availability;
      return el(
        "li",
        { class: `row small${node.name.length > SHORT_NODE_NAME_MAX ? " stacked" : ""}` },
        nodeIcon(node),
        link("node", node.id, node.name, { id: `side-${node.id}` }),
        host && status === "ready"
          ? [part("Host CPU", host.cpus_used, host.cpus), part("Host memory", host.memory_used, host.memory)]
          : el("span", { class: `state ${node.standing}` }, status === "ready" ? "usage unknown" : status),
      );
    });

function sidebar(state) {
  const when = (at) => el("time", {}, formatShortTime(at, state.now));
  const upcoming = state.next.map((entry) =>
    el("li", {}, when(entry.at), el("span", {}, el("b", {}, entry.name), ` ${entry.text}`)),
  );
  const past = state.news.slice(0, MAX_EVENTS).map((entry) => el("li", {}, when(entry.at), el("span", {}, entry.text)));
  const times = (name, list) =>
    list.length > 0 && el("section", { class: "times" }, el("h2", {}, name), el("ol", {}, list));
  return el(
    "div",
    { class: "side" },
    times("Upcoming", upcoming),
    el(
      "section",
      {},
      el(
        "h2",
        { class: "heads" },
        "Nodes",
        el("span", { "aria-hidden": "true" }, "Host CPU"),
        el("span", { "aria-hidden": "true" }, "Host memory"),
      ),
      el("ul", {}, nodes(state)),
    ),
    times("Recent activity", past),
  );
}

const STARTER_CARDS = {
  "#/new": { label: "Create a service", text: "Run an image, optionally with a domain name and TLS certificate." },
  "#/nodes": { label: "Add a node", text: "More hosts add capacity and let the cluster tolerate a host failure." },
};
const empty = () =>
  el(
    "div",
    { class: "empty" },
    hasRole("operator") && [
      el("h2", {}, "Get started"),
      el(
        "div",
        { class: "cards" },
        Object.entries(extendTable("starterCard", STARTER_CARDS)).map(([href, { label, text }]) =>
          el("a", { class: "card", href }, el("b", {}, label), el("span", {}, text)),
        ),
      ),
    ],
    el("h2", {}, hasRole("operator") ? "Or use the CLI" : "Get started with the CLI"),
    copyBox("swarmctl service create --name web --publish 8080:80 nginx:1.27"),
    !hasRole("operator") && el("p", { class: "none" }, "Or sign in to create a service here."),
  );

export function overview(state) {
  const { verdict, services } = state,
    terms = filterTerms(),
    tools = services.length ? toolbar() : [],
    { standing: status } = verdict;
  const head = title(services.length || state.needs.length ? status : "", verdict.text, verdict.facts, ...tools);
  const issues = issueList(state.needs, state.now);
  if (!services.length) return [head, issues, empty()];
  const backups = coverageList("cluster", "all", state.now);
  const main = el("div", { class: "first" }, !terms.length && [issues, backups], serviceGroups(state, terms));
  return [head, el("div", { class: "both" }, main, sidebar(state))];
}
