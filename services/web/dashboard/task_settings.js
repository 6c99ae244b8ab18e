// The service form's collapsed sections: resources, health check, and placement.

import { el, field } from "./dom.js";
import { options, pairs, readRows, showWhen, text } from "./fields.js";
import { joinCommand, splitCommand } from "./shellwords.js";
import * as units from "./units.js";

const CPUS = { parse: units.parseCpus, format: units.formatCpus },
  MEMORY = { parse: units.parseMemory, format: units.formatMemory },
  DURATION = { parse: units.parseDuration, format: units.formatNanoseconds },
  COUNT = { parse: units.parseCount, format: units.formatCount };

// Each amount has a label, a type, and a placeholder, by the name of its field in the Docker API.
const LIMITS = { NanoCPUs: ["CPU limit", CPUS, "none"], MemoryBytes: ["Memory limit", MEMORY, "none"] };
const RESERVATIONS = {
  NanoCPUs: ["CPU reservation", CPUS, "none"],
  MemoryBytes: ["Memory reservation", MEMORY, "none"],
};
const TIMING = {
  Interval: ["Interval", DURATION, "30s"],
  Timeout: ["Timeout", DURATION, "30s"],
  Retries: ["Retries", COUNT, "3"],
  StartPeriod: ["Start period", DURATION, "0s"],
};
const PER_NODE = { MaxReplicas: ["Maximum per node", COUNT, "unlimited"] };

// An input is named after its label.
const amountFields = (amounts, current = {}) =>
  el(
    "div",
    { class: "two" },
    Object.entries(amounts).map(([key, [label, { format }, placeholder]]) =>
      field(label, text(label, { placeholder, value: format(current[key]) })),
    ),
  );
const readAmounts = (amounts, values) =>
  Object.fromEntries(
    Object.entries(amounts).map(([key, [label, { parse }]]) => [key, parse(values[label] ?? "", label)]),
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

function resourcesSection({ Limits: limits = {}, Reservations: reservations = {} } = {}) {
  const isSet = ({ NanoCPUs: cpus, MemoryBytes: memory }) => cpus || memory;
  return collapsed(
    "CPU and memory",
    [isSet(limits) && "limited", isSet(reservations) && "reserved"].filter(Boolean).join(", "),
    amountFields(LIMITS, limits),
    el(
      "small",
      {},
      "For example, 0.5 CPUs and 512M. A task that exceeds its memory limit is killed. " +
        "For a native process, limits require a node that runs as root.",
    ),
    amountFields(RESERVATIONS, reservations),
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

// Returns "kept" for a check that the fields can't show.
function checkKind([kind, ...rest] = []) {
  if (!kind) return "default";
  const isValid = { NONE: true, CMD: rest.length > 0, TCP: rest.length === 1 }[kind];
  return (isValid ?? (rest.length === 1 && rest[0].trim())) ? kind : "kept";
}

function healthSection(check = {}, isNative, isNew) {
  const kind = checkKind(check.Test),
    rest = check.Test?.slice(1) ?? [];
  const kinds = { ...CHECKS, ...(isNative && { default: "None" }), ...(kind === "kept" && { kept: "Unchanged" }) };
  const command = { CMD: joinCommand(rest, false), "CMD-SHELL": rest[0] }[kind];
  return collapsed(
    "Health check",
    kind !== "default" && kinds[kind],
    field(
      "Check type",
      el("select", { name: "check" }, options(Object.entries(kinds), kind)),
      "A task gets traffic after its check passes, and is replaced if the check keeps failing.",
    ),
    isNew && showWhen("what", "program", el("small", {}, "A native process has no check to inherit.")),
    showWhen(
      "check",
      "HTTP",
      field(
        "Port and path",
        text("checkPath", { placeholder: ":8080/health", value: kind === "HTTP" && rest[0] }),
        "Without a port, the check uses the task's first port. Statuses from 200 to 399 pass.",
      ),
    ),
    showWhen(
      "check",
      "TCP",
      field("Check port", text("checkPort", { placeholder: "the first port", value: kind === "TCP" && rest[0] })),
    ),
    showWhen(
      "check",
      "CMD,CMD-SHELL",
      field(
        "Check command",
        el("textarea", { name: "checkCommand", class: "code", rows: 1, spellcheck: "false" }, command),
        "Runs in the task. Exit code 0 passes.",
      ),
    ),
    showWhen("check", `${isNative ? "" : "default,"}kept,HTTP,TCP,CMD,CMD-SHELL`, amountFields(TIMING, check)),
  );
}

function readTest({ check: kind, checkPath, checkPort, checkCommand }) {
  if (kind === "default") return [];
  if (kind === "NONE") return [kind];
  if (kind === "TCP") return [kind, checkPort.trim()];
  if (kind === "HTTP") return [kind, checkPath.trim().replace(/^\d/, ":$&") || "/"];
  if (!checkCommand.trim()) throw new Error("Enter a command for the health check.");
  return kind === "CMD" ? [kind, ...splitCommand(checkCommand, false)] : [kind, checkCommand];
}

// A node rejects such a check only when it starts the task, which is after the previous task has stopped.
export function findCheckProblem([kind, target] = []) {
  if (kind === "HTTP" && !/^(http:\/\/(localhost|127\.0\.0\.1)?)?(:[\w.-]+)?(\/\S*)?$/.test(target))
    return "The health check always connects to the task itself. Enter a path, such as /health or :8080/health.";
  return kind === "TCP" && !/^:?[\w.-]*$/.test(target) ? "Enter a port number or name for the health check." : "";
}

// -- Placement

const STANDBY = "node.id==standby-for-migration"; // removing it would start a second writer next to Docker Swarm's

function lineRow(name, attributes) {
  return (value = "") => {
    const row = el("div", { "data-of": name, class: "single" }, text("", { ...attributes, list: `${name}s`, value }));
    row.firstChild.readOnly = value === STANDBY;
    row.original = [row.firstChild.value, value];
    return row;
  };
}
const constraintRow = lineRow("constraint", { "aria-label": "Constraint", placeholder: "node.labels.disk==ssd" });
const spreadRow = lineRow("spread", { "aria-label": "Label to spread over", placeholder: "node.labels.zone" });
const readLines = (form, name) =>
  readRows(form, name)
    .map(([{ original }, value]) => (value === original[0] ? original[1] : value.trim()))
    .filter(Boolean);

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
  const datalist = (id, values) =>
    el(
      "datalist",
      { id },
      [...new Set(values)].map((value) => el("option", { value })),
    );
  const names = labels.filter(([, value]) => value).map(([name]) => name);
  return [datalist("constraints", constraints), datalist("spreads", names)];
}

function placementSection(placement = {}, nodes, isGlobal) {
  const constraints = placement.Constraints ?? [],
    spreads = (placement.Preferences ?? []).map((entry) => entry.Spread.SpreadDescriptor);
  return collapsed(
    "Placement",
    (constraints.length > 0 || spreads.length > 0 || placement.MaxReplicas > 0) && "customized",
    pairs("Constraints (a node must satisfy all)", "Add a constraint", constraintRow, constraints),
    constraints.includes(STANDBY) && el("small", {}, "The constraint that suspends this service stays until the stack's migration ends."),
    el(
      "div",
      { hidden: isGlobal },
      pairs("Spread evenly over", "Add a label", spreadRow, spreads),
      amountFields(PER_NODE, placement),
    ),
    suggestions(nodes),
  );
}

// -- All sections

export function taskSettingsSections(spec, isNative, nodes) {
  const template = spec?.TaskTemplate ?? {};
  return el(
    "div",
    { class: "folds" },
    resourcesSection(template.Resources),
    healthSection(template.ContainerSpec?.Healthcheck, isNative, !spec),
    placementSection(template.Placement, nodes, Boolean(spec?.Mode.Global ?? spec?.Mode.GlobalJob)),
  );
}

// Returns the sections' values with the Docker API's names and units. Throws an error that names an invalid field.
export function readTaskSettings(form, values) {
  return {
    limits: readAmounts(LIMITS, values),
    reservations: readAmounts(RESERVATIONS, values),
    health: {
      ...(values.check !== "kept" && { Test: readTest(values) }),
      ...(values.check !== "NONE" && readAmounts(TIMING, values)),
    },
    placement: {
      Constraints: readLines(form, "constraint"),
      Preferences: readLines(form, "spread").map((label) => ({ Spread: { SpreadDescriptor: label } })),
      ...readAmounts(PER_NODE, values),
    },
  };
}
