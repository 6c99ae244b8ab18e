// The fields of the form that creates or edits a service. web/core/service_form.py reads and applies their values.

import { taskSettingsSections } from "./task_settings.js";
import { field, el } from "./dom.js";
import {
  checkboxGroup,
  code,
  datalist,
  defaultStack,
  fieldset,
  number,
  radioGroup,
  rowList,
  select,
  showWhen,
  stackField,
  text,
} from "./fields.js";
import { DEBOUNCE_MS, openEditor } from "./form_editor.js";
import { ZONE } from "./format.js";
import { address } from "./lists.js";
import { toast } from "./dialogs.js";
import * as api from "./api.js";
import { renderExtensions } from "./extensions.js";

const TARGET_METRICS = { requests: "requests in flight", rps: "requests per second", cpu: "CPU", memory: "memory" };
const FREQUENCIES = { hour: "every hour", day: "every day", week: "every week", cron: "cron expression" };
const DAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const PROTOCOLS = ["tcp", "udp"];

// -- Rows

const cell = (label, placeholder, list) => text("", { "aria-label": label, placeholder, list });
const targetRow = () => el("div", {}, cell("Target metric", "requests", "targets"), cell("Target per task", "20"));
const volumeRow = () => el("div", {}, cell("Volume name", "data", "volumes"), cell("Mount path", "/var/lib/data"));
const portRow = ([, , protocol = "tcp"]) =>
  el(
    "div",
    { class: "removable" },
    number("", { "aria-label": "Published port", placeholder: "8080" }),
    number("", { "aria-label": "Target port", placeholder: "80" }),
    select(
      "",
      [...new Set([...PROTOCOLS, protocol])].map((name) => [name, name.toUpperCase()]),
      { "aria-label": "Protocol" },
    ),
  );
// A value can span several lines, as in a script or key.
const variableRow = ([name, value = ""]) =>
  el(
    "div",
    {},
    cell("Variable name", "NAME"),
    el("textarea", {
      "aria-label": `Value of ${name || "the variable"}`,
      placeholder: "value",
      rows: Math.min(6, value.split("\n").length),
      spellcheck: "false",
    }),
  );

// -- Sections

function workloadSection(values, existing) {
  return fieldset(
    "Workload",
    !existing &&
      api.hasRole("admin") && // a native process has host access
      radioGroup("what", { image: "Container", program: "Native process" }),
    showWhen("what", "image", field("Image", text("image", { placeholder: "nginx:1.27" }))),
    showWhen("what", "image", field("Entry point", code("Entry point"), "Optional. Replaces that of the image.")),
    field(
      "Command",
      code("command"),
      values.what === "program"
        ? "Use shell syntax."
        : "Use shell syntax. Optional for containers. A native process gets its port from $PORT.",
    ),
    values.what === "program" && values.Arguments && field("Arguments", code("Arguments")),
    !existing && [field("Name", text("name", { placeholder: "web" })), stackField()],
  );
}

function scalingFields({ sizing }) {
  const count = (name) => text(name, { type: "number", min: 0 }),
    pinned = sizing === "pinned" && { pinned: "Pinned" };
  return [
    radioGroup("sizing", { fixed: "Fixed size", auto: "Autoscaling", ...pinned }),
    showWhen(
      "sizing",
      "fixed,pinned",
      field("Replicas", count("replicas"), "With two or more replicas, the service stays available if a node fails."),
    ),
    showWhen(
      "sizing",
      "auto,pinned",
      el(
        "div",
        { class: "two" },
        field("Minimum", count("min"), "With 0, the service sleeps while it has no load."),
        field("Maximum", count("max")),
      ),
      rowList("targets", "Targets (load per task)", "Add a target", targetRow),
      el(
        "datalist",
        { id: "targets" },
        Object.entries(TARGET_METRICS).map(([value, label]) => el("option", { value, label })),
      ),
      el("small", {}, "For example, requests 20, rps 200, cpu 70%, memory 512m, or SERVICE.METRIC 100."),
      field(
        "Scale-down delay",
        text("delay", { placeholder: "5m" }),
        "How long the load must stay lower before replicas are removed.",
      ),
    ),
    field(
      "Canary steps",
      text("canary", { placeholder: "5%,25%:10m,50%:manual" }),
      "Optional. Each update first gets these shares of traffic, and is rolled back if it is worse.",
    ),
  ];
}

const scheduleFields = () =>
  el(
    "div",
    { class: "two" },
    field("Schedule", select("often", Object.entries(FREQUENCIES))),
    showWhen("often", "week", field("Day", select("day", Object.entries(DAYS)))),
    showWhen("often", "day,week", field("Time", text("time", { type: "time" }))),
    showWhen("often", "cron", field("Minute, hour, day, month, weekday", text("cron", { class: "code" }))),
    field("Time zone", text("zone", { placeholder: "UTC", list: "zones" })),
    datalist("zones", Intl.supportedValuesOf("timeZone")),
  );

function networkingSection(values, existing, state, networks) {
  const secrets = new Set([...state.secrets.map(({ name }) => `tls-secret=${name}`), values.certificate]);
  const certificates = [
    ["tls=auto", "Automatic (ACME)"],
    ...[...secrets.difference(new Set(["tls=auto", ""]))].map((option) => [
      option,
      option.replace("tls-secret=", "From secret "),
    ]),
    ["", "None (HTTP only)"],
  ];
  const hosts = [...new Set(state.nodes.map((node) => node.addr))].filter(Boolean).slice(0, 3).join(" or ");
  const ports = existing?.ports.map(([published, target]) => `${published || ""}:${target}`).join(", ");
  return fieldset(
    "Networking",
    radioGroup("reach", {
      ...(existing && { kept: ports ? `Unchanged (${ports})` : "Unchanged" }),
      inside: "Internal only",
      site: "Public domain",
      port: "Public port",
    }),
    showWhen(
      "reach",
      "site",
      field(
        "Domain name",
        text("host", { placeholder: "shop.example.org", inputmode: "url" }),
        hosts && `Point the domain's DNS record to a node: ${hosts}.`,
      ),
      el(
        "div",
        { class: "two" },
        field("Certificate", select("certificate", certificates)),
        field("Target port", number("inside", { placeholder: "80" })),
      ),
    ),
    showWhen("reach", "port", rowList("ports", "Ports (published and target)", "Add a port", portRow, [0, 2])),
    !existing &&
      networks.length > 0 &&
      field(
        "Network",
        select("network", [["", "None"], ...networks.map(({ Name: name }) => [name, name])]),
        "Services on the same network can reach this service by name.",
      ),
  );
}

const formSections = (values, existing, state, { networks, nodes }) => [
  workloadSection(values, existing),
  values.life &&
    fieldset(
      "Mode",
      !existing && radioGroup("life", { always: "Long-running service", often: "Scheduled job", once: "One-time job" }),
      showWhen("life", "always", scalingFields(values)),
      showWhen("life", "often", scheduleFields()),
    ),
  networkingSection(values, existing, state, networks),
  fieldset(
    "Configuration and storage",
    checkboxGroup("Secrets", "secret:", state.secrets, values),
    checkboxGroup("Configs", "config:", state.configs, values),
    rowList("volumes", "Volumes (persistent storage)", "Add a volume", volumeRow, [1]),
    datalist(
      "volumes",
      state.volumes.map(({ name }) => name),
    ),
    rowList("env", "Environment", "Add a variable", variableRow),
  ),
  taskSettingsSections(values, existing, nodes),
];

// -- The form

function findMissingField({ what = "image", image, command, name, reach, host }, existing) {
  if (!existing && what === "image" && !image.trim()) return "Enter an image.";
  if (what === "program" && !command.trim()) return "Enter a command.";
  if (!existing && !name.trim()) return "Enter a service name.";
  return reach === "site" && !host.trim() ? "Enter a domain name." : "";
}

function buildOptions(existing, state, choices) {
  const stackFile = el("pre");
  const build = (values, previewParts, buttons) => {
    const sections = formSections(values, existing, state, choices),
      form = el("form", { class: "ask", id: "ask", novalidate: true }, sections);
    const { image, name } = form.elements;
    // Suggest a service name based on the image.
    if (!existing) image.onchange = () => (name.value ||= image.value.trim().split("/").at(-1).split(/[:@]/)[0]);
    buttons[0].setAttribute("form", "ask");
    const file = !existing && el("details", {}, el("summary", {}, "Equivalent stack file"), stackFile);
    const heading = el("h2", {}, "Preview");
    const aside = el("aside", { class: "plan", "aria-label": "Preview" }, heading, previewParts, buttons, file);
    return { form, parts: [form, aside] };
  };
  return {
    path: existing ? `service/${encodeURIComponent(existing.id)}` : "service",
    verb: existing ? "Update" : "Deploy",
    presets: existing ? undefined : { zone: ZONE, stack: defaultStack() },
    canRollBack: Boolean(existing),
    build,
    findMissing: (fields) => findMissingField(fields, existing),
    onPreview: (result) => (stackFile.textContent = result?.stack_file ?? ""),
    onSaved(name, { life }) {
      toast(`${existing ? "Updating" : "Deploying"} ${name}`);
      location.hash = existing ? address("service", existing.id) : life ? "#/jobs" : "#/";
    },
  };
}

export function serviceForm(existing, state) {
  const container = el("div", { class: "both" });
  setTimeout(() => {
    // If the cluster has no leader, the request takes a while to fail.
    if (!container.childElementCount)
      container.append(el("p", { class: "none" }, "Waiting for the cluster to respond…"));
  }, DEBOUNCE_MS);
  const networks = api
    .request("GET", "/networks")
    .then((all) => all.filter(({ Scope: scope, Ingress: isIngress }) => scope === "swarm" && !isIngress));
  const nodes = api.request("GET", "/nodes").catch(() => []); // only for suggestions
  Promise.all([existing && api.service(existing.id), networks, nodes])
    .then(([service, networks, nodes]) => {
      const notices = service ? renderExtensions("serviceEditNotice", service) : [];
      if (notices.length) container.replaceChildren(...notices);
      else openEditor(container, buildOptions(existing, state, { networks, nodes }));
    })
    .catch((error) => container.replaceChildren(el("p", { class: "bad" }, error.message)));
  return container;
}
