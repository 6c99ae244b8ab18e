// Detail panels for stacks, tasks, and nodes: status, actions, and tabs.

import { button, el, statusIcon } from "./dom.js";
import { isNodeInactive, link, menu, shortName } from "./lists.js";
import { logs } from "./logs.js";
import { issueList, row, stackNamed } from "./overview.js";
import { coverageList, propertyList, SHORT_NAME, diagnostics, section, formatTaskAge, tasks } from "./components.js";
import { meters, nodeStatus, runBars } from "./views.js";
import { runAction, confirm } from "./dialogs.js";
import { nodeName } from "./service.js";
import { labelsTab } from "./node_labels.js";
import { shell } from "./shell.js";
import * as api from "./api.js";
import { capitalize, day, formatSchedule } from "./format.js";
import { extendTable, renderExtensions } from "./extensions.js";

const { hasRole } = api;

// -- Stacks

const jobRow = (entry) =>
  el(
    "li",
    { class: "row service" },
    statusIcon(entry.standing),
    link("service", entry.id, shortName(entry)),
    el("span", { class: "count faint" }, "job"),
    el("span", { class: "place faint" }, formatSchedule(entry.schedule)),
    runBars(entry.schedule.runs),
  );

const stackServices = (item, state) => [
  issueList(
    state.needs.filter((entry) => item.issues.includes(entry.key)),
    state.now,
    Infinity,
  ),
  ...renderExtensions("stackSections", item, state),
  coverageList("stack", item.name, state.now),
  el(
    "ul",
    { class: "group" },
    item.services
      .toSorted((a, b) => b.is_app - a.is_app || a.name.localeCompare(b.name))
      .map((entry) => (entry.schedule ? jobRow(entry) : row(entry, state))),
  ),
];

function stackLogs({ services }, state) {
  const names = new Map(services.map((entry) => [entry.id, shortName(entry)]));
  return logs(
    services.map((entry) => ["service", entry.id]),
    (line) => [names.get(line.service) ?? "", nodeName(state, line.node)],
  );
}

const STACK_TABS = { "": { label: "Summary", live: stackServices }, logs: { label: "Logs", build: stackLogs } };

// Returns the selected value of each tab that has one, by the tab's key.
function mapStackTabs(select) {
  const values = Object.entries(extendTable("stackTab", STACK_TABS)).map(([key, tab]) => [key, select(tab)]);
  return Object.fromEntries(values.filter(([, value]) => value));
}

export const stack = {
  find: (state, name) => {
    const found = stackNamed(name, state);
    return found && { ...found, id: name, services: state.services.filter((entry) => entry.stack === name) };
  },
  parentPage: () => "",
  status: (item) => [item.standing, capitalize(item.why)],
  actions: (item, state) => [renderExtensions("stackActions", item, state), renderExtensions("stackMenu", item)],
  views: (item) => mapStackTabs(({ label, isShown }) => (!isShown || isShown(item)) && label),
  get liveViews() {
    return mapStackTabs((tab) => tab.live);
  },
  get staticViews() {
    return mapStackTabs((tab) => tab.build);
  },
};

// -- Tasks

export const task = {
  find: (state, id) => state.tasks.find((entry) => entry.id === id),
  parentPage: () => "",
  parentLink: (item, state) => {
    const owner = state.services.find((entry) => entry.name === item.service);
    return owner && ["service", owner.id, shortName(owner)];
  },
  name: (item) => `${SHORT_NAME.exec(item.name)[0]}${item.canary ? " (canary)" : ""}`,
  status: (item, { now: at }) => [
    item.standing,
    `${item.state}${formatTaskAge(item, at)}${item.node_name && ` on ${item.node_name}`}${item.why && `: ${item.why}`}`,
  ],
  actions: () => [],
  views: (item) => ({ "": "Logs", ...(item.state === "running" && api.can(item, "shell") ? { shell: "Shell" } : {}) }),
  staticViews: { "": (item) => logs([["task", item.id]], () => ["", item.node_name]), shell },
};

// -- Nodes

const AVAILABLE = { active: "Activate", pause: "Pause scheduling" };

function nodeActions({ id, name, availability, standing: status }) {
  if (!hasRole("admin") || status === "done") return [];
  const set = (value, successText) => () => runAction(() => api.setAvailability(id, value), successText);
  const others = Object.entries(AVAILABLE)
    .filter(([value]) => value !== availability)
    .map(([value, text]) =>
      button(text, set(value, `${name} ${value === "active" ? "is active" : "is paused and accepts no new tasks"}`)),
    );
  const confirmDrain = () =>
    confirm(
      `Drain ${name}?`,
      "Tasks move to nodes with free capacity, and running jobs get 5 minutes to finish. " +
        "Tasks whose data is on this node wait until it is available again.",
      "Drain node",
      () => api.setAvailability(id, "drain"),
      `Draining ${name}`,
    );
  return availability === "drain" ? others : [button("Drain…", confirmDrain), menu("More actions", others)];
}

export const node = {
  find: (state, id) => state.nodes.find((entry) => entry.id === id),
  parentPage: () => "nodes",
  status: (item, { now: at }) => [isNodeInactive(item) ? "done" : item.standing, nodeStatus(item, at)],
  actions: nodeActions,
  views: () => ({ "": "Status", ...(hasRole("admin") ? { labels: "Labels" } : {}) }),
  staticViews: { labels: (item) => (hasRole("admin") ? labelsTab(item) : null) },
  liveViews: {
    "": (item, state) => {
      const nodeTasks = state.tasks.filter((entry) => entry.wanted && entry.node === item.id);
      const role = item.leader ? "manager (leader)" : item.role;
      return [
        diagnostics(item),
        item.state === "ready" && el("section", {}, meters(item, state)),
        section(`Tasks (${nodeTasks.length})`, tasks(nodeTasks, state.now, true)),
        section(
          "Host",
          propertyList(
            ["Role", role],
            ["Address", item.addr],
            ["Platform", item.platform],
            ["Engine", item.engine],
            ["Drivers", item.drivers],
            ["Labels", item.labels],
            ["Since", item.since ? day(item.since) : ""],
          ),
        ),
      ];
    },
  },
};
