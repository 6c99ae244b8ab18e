// Converts the service form's values to a Docker service spec.

import { splitCommand } from "./shellwords.js";
import { AUTOSCALE_LABEL, scopedName } from "./api.js";
import { ZONE } from "./format.js";

export const AUTO = "auto",
  NONE = "none";
const LABEL = "swarmbus.ingress.";
const CANARY_LABEL = "swarmbus.update.canary";
export const DEFAULT_TARGET_PORT = 80; // used if the form has no target port

// -- Job schedules

export const FREQUENCIES = { hour: "every hour", day: "every day", week: "every week", cron: "cron expression" };
export const DAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
export function cronOf({ often, time, day, cron }) {
  const [hour, minute] = (time || "03:00").split(":").map(Number);
  return { hour: "0 * * * *", day: `${minute} ${hour} * * *`, week: `${minute} ${hour} * * ${day}`, cron }[often];
}

// -- Docker service spec. Values are applied over the existing spec, so fields that the form lacks are preserved.

const port = ({ inside, published, protocol, old }) => ({
  PublishMode: "ingress",
  ...old,
  Protocol: protocol || old?.Protocol || "tcp",
  TargetPort: Number(inside) || DEFAULT_TARGET_PORT,
  PublishedPort: Number(published) || undefined,
});

// A port's labels follow it to a new target. Those of a removed port are removed with it.
function movePortLabels(labels, rows) {
  const ports = rows.map(port),
    names = ports.flatMap(({ TargetPort, Name }) => [TargetPort, Name]).filter(Boolean);
  const moved = rows.flatMap(({ old }, at) => {
    const prefix = `${LABEL}${old?.TargetPort}.`;
    return Object.entries(labels)
      .filter(([name]) => name.startsWith(prefix))
      .map(([name, value]) => [`${LABEL}${ports[at].TargetPort}.${name.slice(prefix.length)}`, value]);
  });
  const unchanged = Object.entries(labels).filter(
    ([name]) => !name.startsWith(LABEL) || names.some((each) => name.startsWith(`${LABEL}${each}.`)),
  );
  return { ports, labels: Object.fromEntries([...unchanged, ...moved]) };
}

// The domain takes over a web port, or else a port with its target. The other ports stay.
function siteSettings(form, labels, oldPorts) {
  const inside = Number(form.inside) || DEFAULT_TARGET_PORT,
    published = form.certificate === NONE ? 80 : 443,
    prefix = `${LABEL}${inside}.`;
  const routed = oldPorts.filter(({ Protocol, PublishMode }) => Protocol === "tcp" && PublishMode === "ingress");
  const site =
    routed.find((old) => old.PublishedPort === published) ?? routed.find((old) => old.TargetPort === inside);
  const rows = oldPorts.map((old) =>
    old === site ? { inside, published, old } : { inside: old.TargetPort, published: old.PublishedPort, old },
  );
  const result = movePortLabels(labels, site ? rows : [...rows, { inside, published }]);
  for (const option of ["tls", "tls-secret"]) delete result.labels[prefix + option];
  result.labels[`${prefix}host`] = form.host;
  if (form.certificate === AUTO) result.labels[`${prefix}tls`] = AUTO;
  else if (form.certificate !== NONE) result.labels[`${prefix}tls-secret`] = form.certificate;
  return result;
}

function endpointSettings(form, labels, oldPorts) {
  if (form.reach === "kept") return {};
  if (form.reach === "site") return siteSettings(form, labels, oldPorts);
  return movePortLabels(labels, form.reach === "port" ? form.ports : []);
}

// Existing references keep their order and targets. A service can have several references to one object.
const references = (names, old, noun, known) => [
  ...old.filter((entry) => names.includes(entry[`${noun}Name`])),
  ...names
    .filter((name) => !old.some((entry) => entry[`${noun}Name`] === name))
    .map((name) => ({
      [`${noun}ID`]: known.find((entry) => entry.name === name)?.id ?? "",
      [`${noun}Name`]: name,
      File: { Name: name, UID: "0", GID: "0", Mode: 0o444 },
    })),
];

// The form shows only named volumes. A volume whose path changes keeps its options.
function mergeMounts(wanted, old) {
  const isShown = (mount) => mount.Type === "volume" && mount.Source;
  const mounts = wanted.map(({ name, path }) => {
    const named = old.filter((mount) => isShown(mount) && mount.Source === name);
    const base = named.find((mount) => mount.Target === path) ?? named[0];
    return { ...base, Type: "volume", Source: name, Target: path };
  });
  return [...old.flatMap((mount) => (isShown(mount) ? mounts.splice(0, 1) : [mount])), ...mounts];
}

function applyTaskSettings({ limits, reservations, health, placement }, template) {
  const { Resources: resources = {}, ContainerSpec: container } = template;
  template.Resources = {
    ...resources,
    Limits: { ...resources.Limits, ...limits },
    Reservations: { ...resources.Reservations, ...reservations },
  };
  template.Placement = { ...template.Placement, ...placement };
  const check = { ...container.Healthcheck, ...health };
  const isSet = check.Test?.length || Object.entries(health).some(([key, value]) => key !== "Test" && value);
  container.Healthcheck = isSet ? check : undefined;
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
  const { ports, labels } = endpointSettings(form, spec.Labels ?? {}, spec.EndpointSpec?.Ports ?? []);
  Object.assign(container, commandFields(form, container, isNative), {
    Image: isNative ? "" : form.image,
    Env: form.env,
    Secrets: references(form.secrets, container.Secrets ?? [], "Secret", secrets),
    Configs: references(form.configs, container.Configs ?? [], "Config", configs),
    Mounts: mergeMounts(form.volumes, container.Mounts ?? []),
  });
  applyTaskSettings(form, template);
  if (ports) Object.assign(spec, { Labels: labels, EndpointSpec: { ...spec.EndpointSpec, Ports: ports } });
  spec.Mode = mode(form, old?.Mode);
  if (spec.Mode.Replicated) spec.Labels = applyScalingLabels(form, spec.Labels);
  return spec;
}

// Returns `old` with only the differences between `unedited` and `edited`, which are the specs for the form as it
// opened and as it is now. So a value that the form can't show exactly changes only if the user edits it.
export function keepUnedited(old, unedited, edited) {
  if (JSON.stringify(unedited) === JSON.stringify(edited)) return old;
  if (![old, unedited, edited].every((value) => value && typeof value === "object" && !Array.isArray(value)))
    return edited;
  return Object.fromEntries(
    Object.keys({ ...old, ...edited }).map((key) => [key, keepUnedited(old[key], unedited[key], edited[key])]),
  );
}
