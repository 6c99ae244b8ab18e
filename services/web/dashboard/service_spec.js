// Converts the service form's values to a Docker service spec or a stack file.

import { splitCommand } from "./shellwords.js";
import { AUTOSCALE_LABEL, scopedName } from "./api.js";
import { ZONE } from "./format.js";

export const AUTO = "auto",
  NONE = "none";
const LABEL = "swarmbus.ingress.";
const CANARY_LABEL = "swarmbus.update.canary";
const DEFAULT_TARGET_PORT = 80; // used if the form has no target port

// -- Job schedules

export const FREQUENCIES = { hour: "every hour", day: "every day", week: "every week", cron: "cron expression" };
export const DAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
export function cronOf({ often, time, day, cron }) {
  const [hour, minute] = (time || "03:00").split(":").map(Number);
  return { hour: "0 * * * *", day: `${minute} ${hour} * * *`, week: `${minute} ${hour} * * ${day}`, cron }[often];
}

// -- Docker service spec. Values are applied over the existing spec, so fields that the form lacks are preserved.

const port = (target, published) => ({
  Protocol: "tcp",
  PublishMode: "ingress",
  TargetPort: Number(target) || DEFAULT_TARGET_PORT,
  ...(Number(published) ? { PublishedPort: Number(published) } : {}),
});

function endpointSettings(form, labels) {
  if (form.reach === "kept") return {};
  const others = Object.entries(labels).filter(([name]) => !name.startsWith(LABEL));
  if (form.reach === "inside") return { ports: [], labels: Object.fromEntries(others) };
  if (form.reach === "port")
    return {
      ports: form.ports.map((entry) => port(entry.inside, entry.published)),
      labels: Object.fromEntries(others),
    };
  const inside = Number(form.inside) || DEFAULT_TARGET_PORT,
    prefix = `${LABEL}${inside}.`;
  const tls = { [AUTO]: [[`${prefix}tls`, AUTO]], [NONE]: [] }[form.certificate] ?? [
    [`${prefix}tls-secret`, form.certificate],
  ];
  return {
    ports: [port(inside, form.certificate === NONE ? 80 : 443)],
    labels: Object.fromEntries([...others, [`${prefix}host`, form.host], ...tls]),
  };
}

const references = (names, old, noun, known) =>
  names.map(
    (name) =>
      old.find((entry) => entry[`${noun}Name`] === name) ?? {
        [`${noun}ID`]: known.find((entry) => entry.name === name)?.id ?? "",
        [`${noun}Name`]: name,
        File: { Name: name, UID: "0", GID: "0", Mode: 0o444 },
      },
  );

function mergeMounts(wanted, old) {
  const others = old.filter((mount) => mount.Type !== "volume");
  return [
    ...others,
    ...wanted.map(
      ({ name, path }) =>
        old.find((entry) => entry.Type === "volume" && entry.Source === name && entry.Target === path) ?? {
          Type: "volume",
          Source: name,
          Target: path,
        },
    ),
  ];
}

function commandFields(form, container, isNative) {
  const before = [...(container.Command ?? []), ...(container.Args ?? [])],
    command = splitCommand(form.command, isNative);
  if (JSON.stringify(before) === JSON.stringify(command)) return {};
  const isEntry = isNative || Boolean(container.Command?.length); // otherwise, pass arguments to the image entrypoint
  return { Command: isEntry ? command : [], Args: isEntry ? [] : command };
}

function mode(form, old) {
  if (old?.Replicated || (!old && form.life === "always")) return { Replicated: { Replicas: form.tasks } };
  if (old && !old.ReplicatedJob) return old;
  const job = old?.ReplicatedJob ?? { MaxConcurrent: 1, TotalCompletions: 1 },
    before = job.Schedule;
  if (form.life !== "often") return { ReplicatedJob: job };
  const cron = cronOf(form),
    zone = before?.Cron === cron ? before.TimeZone : ZONE;
  return { ReplicatedJob: { ...job, Schedule: { Cron: cron, TimeZone: zone } } };
}

// -- Autoscaling and canary steps, which the Docker API has as labels

// Returns the form's initial values for a service's labels. A service that isn't autoscaled can still have ordinary
// labels with these names.
export function readScalingLabels(allLabels = {}, isAutoscaled = false) {
  const labels = isAutoscaled ? allLabels : {};
  const setting = (name) => labels[AUTOSCALE_LABEL + name],
    prefix = `${AUTOSCALE_LABEL}target.`;
  return {
    sizing: setting("max") === undefined ? "fixed" : setting("pinned") === "true" ? "pinned" : "auto",
    min: setting("min") ?? "",
    max: setting("max") ?? "",
    delay: setting("scale-down-delay") ?? "",
    targets: Object.entries(labels)
      .filter(([name]) => name.startsWith(prefix))
      .map(([name, value]) => ({ name: name.slice(prefix.length), value })),
    canary: allLabels[CANARY_LABEL] ?? "",
  };
}

// Labels whose fields weren't edited are left exactly as they are.
function applyScalingLabels(form, labels = {}) {
  const before = readScalingLabels(labels, form.wasAutoscaled),
    result = { ...labels };
  const isEdited = (name) => JSON.stringify(form[name]) !== JSON.stringify(before[name]);
  if (isEdited("canary")) result[CANARY_LABEL] = form.canary || undefined;
  const fields = form.sizing === "fixed" ? ["sizing"] : ["sizing", "min", "max", "delay", "targets"];
  if (!fields.some(isEdited)) return result;
  for (const name of Object.keys(result)) if (name.startsWith(AUTOSCALE_LABEL)) delete result[name];
  if (form.sizing === "fixed") return result;
  const settings = [
    ["min", form.min],
    ["max", form.max],
    ["scale-down-delay", form.delay],
    ["pinned", form.sizing === "pinned" ? "true" : ""],
    ...form.targets.map(({ name, value }) => [`target.${name}`, value]),
  ];
  for (const [name, value] of settings) if (value) result[AUTOSCALE_LABEL + name] = value;
  return result;
}

export function specOf(form, old, { secrets, configs }) {
  const spec = structuredClone(old ?? { TaskTemplate: { ContainerSpec: {} }, EndpointSpec: {} });
  const { TaskTemplate: template } = spec,
    container = template.ContainerSpec,
    isNative = form.what === "program";
  if (!old) {
    Object.assign(spec, scopedName(form.name, form.stack));
    template.Runtime = isNative ? "process" : "container";
    if (form.network) template.Networks = [{ Target: form.network }];
  }
  const { ports, labels } = endpointSettings(form, spec.Labels ?? {});
  Object.assign(container, commandFields(form, container, isNative), {
    Image: isNative ? "" : form.image,
    Env: form.env,
    Secrets: references(form.secrets, container.Secrets ?? [], "Secret", secrets),
    Configs: references(form.configs, container.Configs ?? [], "Config", configs),
    Mounts: mergeMounts(form.volumes, container.Mounts ?? []),
  });
  if (ports) Object.assign(spec, { Labels: labels, EndpointSpec: { ...spec.EndpointSpec, Ports: ports } });
  spec.Mode = mode(form, old?.Mode);
  if (spec.Mode.Replicated) spec.Labels = applyScalingLabels(form, spec.Labels);
  return spec;
}

// -- Equivalent stack file

const isPlainScalar = (value) =>
  /^[\w./:@-]+$/.test(value) && !/^(\d[\d.:]*|true|false|null|yes|no|on|off)$/i.test(value);
const quoted = (value) => (isPlainScalar(value) ? value : JSON.stringify(value));
const list = (values) => `[${values.map(quoted).join(", ")}]`;

function published(form) {
  if (form.reach === "port")
    return [
      "    ports:",
      ...form.ports.map((entry) => `      - "${entry.published || 0}:${entry.inside || DEFAULT_TARGET_PORT}"`),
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

function deployLines(form) {
  if (form.life === "always") {
    const canary = form.canary ? [`      update_config: {x-canary: ${quoted(form.canary)}}`] : [];
    const lines = [...replicaLines(form), ...canary];
    return lines.length ? ["    deploy:", ...lines] : [];
  }
  const when = form.life === "often" ? [`      x-schedule: {cron: "${cronOf(form)}", time_zone: ${ZONE}}`] : [];
  return ["    deploy:", "      mode: replicated-job", ...when];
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
    ...deployLines(form),
    ...external("secrets", secrets),
    ...external("configs", configs),
    ...external(
      "volumes",
      volumes.map(({ name }) => name),
    ),
  ].join("\n");
}
