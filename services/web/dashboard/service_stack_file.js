// Converts the values of the form for a new service to an equivalent stack file.

import { AUTO, cronOf, DEFAULT_TARGET_PORT, NONE } from "./service_spec.js";
import { splitCommand } from "./shellwords.js";
import { ZONE } from "./format.js";
import { formatCpus, formatMemory, formatNanoseconds } from "./units.js";

const isPlainScalar = (value) =>
  /^[\w./:@-]+$/.test(value) && !/^(\d[\d.:]*|true|false|null|yes|no|on|off)$/i.test(value);
const quoted = (value) => (isPlainScalar(value) ? value : JSON.stringify(value));
const list = (values) => `[${values.map(quoted).join(", ")}]`;

function published(form) {
  if (form.reach === "port")
    return [
      "    ports:",
      ...form.ports.map(
        ({ published, inside, protocol }) =>
          `      - "${published || 0}:${inside || DEFAULT_TARGET_PORT}${protocol === "udp" ? "/udp" : ""}"`,
      ),
    ];
  if (form.reach !== "site") return [];
  const tls = { [AUTO]: ", tls: auto", [NONE]: "" }[form.certificate] ?? `, tls-secret: ${quoted(form.certificate)}`;
  const outside = form.certificate === NONE ? 80 : 443;
  return [
    "    ports:",
    `      - target: ${form.inside || DEFAULT_TARGET_PORT}`,
    `        published: ${outside}`,
    `        x-ingress: {host: ${quoted(form.host || "…")}${tls}}`,
  ];
}

function replicaLines({ sizing, tasks, min, max, targets, delay }) {
  if (sizing !== "auto") return tasks === 1 ? [] : [`      replicas: ${tasks}`];
  const pairs = targets.map(({ name, value }) => `${quoted(name)}: ${/^[\d.]+$/.test(value) ? value : quoted(value)}`);
  return [
    "      x-autoscale:",
    `        min: ${min}`,
    `        max: ${max}`,
    ...(pairs.length ? [`        target: {${pairs.join(", ")}}`] : []),
    ...(delay ? [`        scale_down_delay: ${quoted(delay)}`] : []),
  ];
}

// Returns a flow mapping of the entries that have a value, or an empty string if there are none.
function mapping(entries) {
  const pairs = Object.entries(entries).filter(([, value]) => value);
  return pairs.length ? `{${pairs.map((pair) => pair.join(": ")).join(", ")}}` : "";
}
const optionalLine = (key, value) => (value ? [`${key}: ${value}`] : []);
const amounts = ({ NanoCPUs: cpus, MemoryBytes: memory }) =>
  mapping({ cpus: cpus && quoted(formatCpus(cpus)), memory: formatMemory(memory) });

const healthCheck = (check) =>
  mapping({
    test: check.Test.length && list(check.Test.map((word) => word.replaceAll("$", () => "$$"))),
    interval: formatNanoseconds(check.Interval),
    timeout: formatNanoseconds(check.Timeout),
    retries: check.Retries,
    start_period: formatNanoseconds(check.StartPeriod),
  });

function placement({ Constraints: constraints, Preferences: preferences, MaxReplicas: perNode }) {
  const spreads = preferences.map(({ Spread: spread }) => mapping({ spread: quoted(spread.SpreadDescriptor) }));
  return mapping({
    constraints: constraints.length && list(constraints),
    preferences: spreads.length && `[${spreads.join(", ")}]`,
    max_replicas_per_node: perNode,
  });
}

function modeLines(form) {
  if (form.life === "always") {
    const canary = form.canary ? [`      update_config: {x-canary: ${quoted(form.canary)}}`] : [];
    return [...replicaLines(form), ...canary];
  }
  const when = form.life === "often" ? [`      x-schedule: {cron: "${cronOf(form)}", time_zone: ${ZONE}}`] : [];
  return ["      mode: replicated-job", ...when];
}

function deployLines(form) {
  const resources = mapping({ limits: amounts(form.limits), reservations: amounts(form.reservations) });
  const lines = [
    ...modeLines(form),
    ...optionalLine("      resources", resources),
    ...optionalLine("      placement", placement(form.placement)),
  ];
  return lines.length ? ["    deploy:", ...lines] : [];
}

const external = (noun, names) =>
  names.length ? [`${noun}:`, ...names.map((name) => `  ${quoted(name)}: {external: true}`)] : [];

export function fileOf(form) {
  const isNative = form.what === "program",
    command = splitCommand(form.command, isNative),
    { env, secrets, configs, volumes } = form;
  return [
    "services:",
    `  ${form.name || "web"}:`,
    isNative ? "    x-driver: process" : `    image: ${quoted(form.image || "…")}`,
    ...(command.length ? [`    command: ${list(command)}`] : []),
    ...published(form),
    ...(env.length ? ["    environment:", ...env.map((line) => `      - ${quoted(line)}`)] : []),
    ...(secrets.length ? [`    secrets: ${list(secrets)}`] : []),
    ...(configs.length ? [`    configs: ${list(configs)}`] : []),
    ...(volumes.length
      ? ["    volumes:", ...volumes.map(({ name, path }) => `      - ${quoted(`${name}:${path}`)}`)]
      : []),
    ...optionalLine("    healthcheck", healthCheck(form.health)),
    ...deployLines(form),
    ...external("secrets", secrets),
    ...external("configs", configs),
    ...external(
      "volumes",
      volumes.map(({ name }) => name),
    ),
  ].join("\n");
}
