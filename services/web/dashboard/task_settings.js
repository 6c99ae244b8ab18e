// The service form's collapsed sections: resources, health check, and placement.

import { el, field } from "./dom.js";
import { code, datalist, rowList, select, showWhen, text } from "./fields.js";

// Takes a placeholder for each label. An input is named after its label.
const amounts = (placeholders) =>
  el(
    "div",
    { class: "two" },
    Object.entries(placeholders).map(([label, placeholder]) => field(label, text(label, { placeholder }))),
  );

function collapsed(title, summary, ...inside) {
  return el(
    "details",
    {},
    el("summary", {}, el("b", {}, title), summary && el("span", {}, summary)),
    el("div", {}, ...inside),
  );
}

// -- Resources

function resourcesSection(values) {
  const isSet = (kind) => values[`CPU ${kind}`] || values[`Memory ${kind}`];
  return collapsed(
    "CPU and memory",
    [isSet("limit") && "limited", isSet("reservation") && "reserved"].filter(Boolean).join(", "),
    amounts({ "CPU limit": "none", "Memory limit": "none" }),
    el(
      "small",
      {},
      "For example, 0.5 CPUs and 512M. A task that exceeds its memory limit is killed. " +
        "For a native process, limits require a node that runs as root.",
    ),
    amounts({ "CPU reservation": "none", "Memory reservation": "none" }),
    el("small", {}, "A task starts only on a node that has this much unreserved."),
  );
}

// -- Health check

const CHECKS = {
  default: "Inherit from the image",
  HTTP: "HTTP request",
  TCP: "TCP connection",
  "CMD-SHELL": "Shell command",
  CMD: "Command without a shell",
  NONE: "Disabled",
};

// The kind is "kept" for a check that the fields can't show.
function healthSection({ check: kind, what }, isNew) {
  const isNative = what === "program";
  const kinds = { ...CHECKS, ...(isNative && { default: "None" }), ...(kind === "kept" && { kept: "Unchanged" }) };
  return collapsed(
    "Health check",
    kind !== "default" && kinds[kind],
    field(
      "Check type",
      select("check", Object.entries(kinds)),
      "A task gets traffic after its check passes, and is replaced if the check keeps failing.",
    ),
    isNew && showWhen("what", "program", el("small", {}, "A native process has no check to inherit.")),
    showWhen(
      "check",
      "HTTP",
      field(
        "Port and path",
        text("checkPath", { placeholder: ":8080/health" }),
        "Without a port, the check uses the task's first port. Statuses from 200 to 399 pass.",
      ),
    ),
    showWhen("check", "TCP", field("Check port", text("checkPort", { placeholder: "the first port" }))),
    showWhen(
      "check",
      "CMD,CMD-SHELL",
      field("Check command", code("checkCommand"), "Runs in the task. Exit code 0 passes."),
    ),
    showWhen(
      "check",
      `${isNative ? "" : "default,"}kept,HTTP,TCP,CMD,CMD-SHELL`,
      amounts({ Interval: "30s", Timeout: "30s", Retries: "3", "Start period": "0s" }),
    ),
  );
}

// -- Placement

const STANDBY = "node.id==standby-for-migration"; // removing it would start a second writer next to Docker Swarm's

const lineRow = (list, label, placeholder) => (cells) =>
  el("div", { class: "single" }, text("", { "aria-label": label, placeholder, list, readonly: cells[0] === STANDBY }));
const constraintRow = lineRow("constraints", "Constraint", "node.labels.disk==ssd");
const spreadRow = lineRow("spreads", "Label to spread over", "node.labels.zone");

function suggestions(nodes) {
  const labels = nodes.flatMap(({ Spec: spec, Description: description }) => [
    ...Object.entries(spec.Labels ?? {}).map(([name, value]) => [`node.labels.${name}`, value]),
    ...Object.entries(description?.Engine?.Labels ?? {}).map(([name, value]) => [`engine.labels.${name}`, value]),
  ]);
  const attributes = [
    ...labels,
    ["node.role", "manager"],
    ["node.role", "worker"],
    ...nodes.map((node) => ["node.hostname", node.Description?.Hostname]),
  ].filter(([, value]) => value);
  const constraints = ["==", "!="].flatMap((operator) => attributes.map((pair) => pair.join(operator)));
  const names = labels.filter(([, value]) => value).map(([name]) => name);
  return [datalist("constraints", constraints), datalist("spreads", names)];
}

function placementSection(values, nodes, isGlobal) {
  const { constraints, spreads } = values;
  return collapsed(
    "Placement",
    (constraints.length > 0 || spreads.length > 0 || values["Maximum per node"]) && "customized",
    rowList("constraints", "Constraints (a node must satisfy all)", "Add a constraint", constraintRow),
    constraints.flat().includes(STANDBY) &&
      el("small", {}, "The constraint that suspends this service stays until the stack's migration ends."),
    el(
      "div",
      { hidden: isGlobal },
      rowList("spreads", "Spread evenly over", "Add a label", spreadRow),
      amounts({ "Maximum per node": "unlimited" }),
    ),
    suggestions(nodes),
  );
}

export const taskSettingsSections = (values, existing, nodes) =>
  el(
    "div",
    { class: "folds" },
    resourcesSection(values),
    healthSection(values, !existing),
    placementSection(values, nodes, existing?.mode.startsWith("global")),
  );
