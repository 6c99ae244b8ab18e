// The form that creates or edits a service. The node computes the preview, and only the previewed spec is submitted.

import { AUTO, DAYS, NONE, FREQUENCIES, keepUnedited, readScalingLabels, specOf } from "./service_spec.js";
import { fileOf } from "./service_stack_file.js";
import { findCheckProblem, readTaskSettings, taskSettingsSections } from "./task_settings.js";
import { field, el } from "./dom.js";
import {
  radioGroup,
  portRow,
  mount,
  number,
  options,
  pairs,
  fieldset,
  checkboxGroup,
  ports,
  stackField,
  targetRow,
  targets,
  text,
  variable,
  variables,
  volumes,
  showWhen,
} from "./fields.js";
import { address } from "./lists.js";
import { renderPreview } from "./components.js";
import { toast } from "./dialogs.js";
import { joinCommand } from "./shellwords.js";
import * as api from "./api.js";
import { renderExtensions } from "./extensions.js";

const DEBOUNCE_MS = 350; // delay between the last keystroke and the preview request

// -- Form fields

const DEFAULT_TARGET = { name: "requests", value: "20" };
const TARGET_METRICS = { requests: "requests in flight", rps: "requests per second", cpu: "CPU", memory: "memory" };

function scalingFields(existing, spec) {
  const initial = readScalingLabels(spec?.Labels, Boolean(existing?.scaling));
  const { sizing, min, max, delay, targets: current, canary } = initial,
    replicas = spec?.Mode.Replicated.Replicas ?? 1;
  const count = (name, value) => text(name, { type: "number", min: 0, value });
  return [
    radioGroup("sizing", sizing, [
      ["fixed", "Fixed size"],
      ["auto", "Autoscaling"],
      ...(sizing === "pinned" ? [["pinned", "Pinned"]] : []),
    ]),
    showWhen(
      "sizing",
      "fixed,pinned",
      field(
        "Replicas",
        count("tasks", replicas),
        "With two or more replicas, the service stays available if a node fails.",
      ),
    ),
    showWhen(
      "sizing",
      "auto,pinned",
      el(
        "div",
        { class: "two" },
        field("Minimum", count("min", min || 1), "With 0, the service sleeps while it has no load."),
        field("Maximum", count("max", max || Math.max(replicas, 10))),
      ),
      pairs("Targets (load per task)", "Add a target", targetRow, sizing === "fixed" ? [DEFAULT_TARGET] : current),
      el(
        "datalist",
        { id: "targets" },
        Object.entries(TARGET_METRICS).map(([value, label]) => el("option", { value, label })),
      ),
      el("small", {}, "For example, requests 20, rps 200, cpu 70%, memory 512m, or SERVICE.METRIC 100."),
      field(
        "Scale-down delay",
        text("delay", { placeholder: "5m", value: delay }),
        "How long the load must stay lower before replicas are removed.",
      ),
    ),
    field(
      "Canary steps",
      text("canary", { placeholder: "5%,25%:10m,50%:manual", value: canary }),
      "Optional. Each update first gets these shares of traffic, and is rolled back if it is worse.",
    ),
  ];
}

function readScaling(form, { sizing, min, max, delay, canary }) {
  const list = targets(form),
    names = list.map(({ name }) => name);
  if (sizing !== "auto" && Number.isNaN(form.elements.tasks.valueAsNumber))
    throw new Error("Enter the number of replicas.");
  if (sizing !== "fixed") {
    if (!min || !max) throw new Error("Enter the minimum and the maximum number of replicas.");
    if (list.some(({ name, value }) => !name || !value)) throw new Error("Enter a metric and a value for each target.");
    if (new Set(names).size < names.length) throw new Error("Enter each target metric only once.");
  }
  return { targets: list, delay: delay.trim(), canary: canary.trim() };
}

function formSections(existing, spec, state, { networks, nodes }) {
  const container = spec?.TaskTemplate.ContainerSpec ?? {},
    isNative = Boolean(spec) && !container.Image;
  const args = [...(container.Command ?? []), ...(container.Args ?? [])],
    schedule = spec?.Mode.ReplicatedJob?.Schedule;
  const names = (noun) => (container[`${noun}s`] ?? []).map((entry) => entry[`${noun}Name`]);
  // A service can use a secret or config that isn't listed for this user.
  const choices = (noun, listed) =>
    [...new Set([...listed.map(({ name }) => name), ...names(noun)])].map((name) => ({ name }));
  const certificateOptions = [
    [AUTO, "Automatic (ACME)"],
    ...state.secrets.map(({ name }) => [name, `From secret ${name}`]),
    [NONE, "None (HTTP only)"],
  ];
  const hosts = state.nodes
    .map((node) => node.addr)
    .filter((addr, at, every) => addr && every.indexOf(addr) === at)
    .slice(0, 3)
    .join(" or ");
  const life = !existing ? "always" : schedule ? "often" : spec.Mode.ReplicatedJob ? "once" : "always";
  const oldPorts = spec?.EndpointSpec?.Ports ?? [];
  const currentPorts = existing?.ports.length
    ? existing.ports.map(([published, target]) => `${published || ""}:${target}`).join(", ")
    : "";
  return [
    fieldset(
      "Workload",
      !existing &&
        api.hasRole("admin") && // a native process has host access
        radioGroup("what", "image", [
          ["image", "Container"],
          ["program", "Native process"],
        ]),
      !isNative &&
        showWhen("what", "image", field("Image", text("image", { placeholder: "nginx:1.27", value: container.Image }))),
      field(
        "Command",
        el("textarea", { name: "command", class: "code", rows: 1, spellcheck: "false" }, joinCommand(args, isNative)),
        isNative
          ? "Use shell syntax."
          : "Use shell syntax. Optional for containers. A native process gets its port from $PORT.",
      ),
      !existing && field("Name", text("name", { placeholder: "web" })),
      !existing && stackField(),
    ),
    fieldset(
      "Mode",
      !existing &&
        radioGroup("life", life, [
          ["always", "Long-running service"],
          ["often", "Scheduled job"],
          ["once", "One-time job"],
        ]),
      (!existing || spec.Mode.Replicated) && showWhen("life", "always", scalingFields(existing, spec)),
      (!existing || schedule) &&
        showWhen(
          "life",
          "often",
          el(
            "div",
            { class: "two" },
            field(
              "Schedule",
              el("select", { name: "often" }, options(Object.entries(FREQUENCIES), schedule ? "cron" : "day")),
            ),
            showWhen(
              "often",
              "week",
              field(
                "Day",
                el(
                  "select",
                  { name: "day" },
                  options(
                    DAYS.map((day, at) => [String(at), day]),
                    "0",
                  ),
                ),
              ),
            ),
            el("div", { "data-when": "often=day,week" }, field("Time", text("time", { type: "time", value: "03:00" }))),
            showWhen(
              "often",
              "cron",
              field(
                "Minute, hour, day, month, weekday",
                text("cron", { value: schedule?.Cron ?? "30 2 * * mon-fri", class: "code" }),
              ),
            ),
          ),
        ),
    ),
    fieldset(
      "Networking",
      radioGroup("reach", existing ? "kept" : "inside", [
        ...(existing ? [["kept", currentPorts ? `Unchanged (${currentPorts})` : "Unchanged"]] : []),
        ["inside", "Internal only"],
        ["site", "Public domain"],
        ["port", "Public port"],
      ]),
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
          field("Certificate", el("select", { name: "certificate" }, options(certificateOptions, AUTO))),
          field("Target port", number("inside", { placeholder: "80", value: oldPorts[0]?.TargetPort ?? "" })),
        ),
      ),
      showWhen("reach", "port", pairs("Ports (published and target)", "Add a port", portRow, oldPorts)),
      !existing &&
        networks.length > 0 &&
        field(
          "Network",
          el(
            "select",
            { name: "network" },
            options([["", "None"], ...networks.map(({ Id: id, Name: name }) => [id, name])], ""),
          ),
          "Services on the same network can reach this service by name.",
        ),
    ),
    fieldset(
      "Configuration and storage",
      checkboxGroup("Secrets", "secret", choices("Secret", state.secrets), names("Secret")),
      checkboxGroup("Configs", "config", choices("Config", state.configs), names("Config")),
      pairs(
        "Volumes (persistent storage)",
        "Add a volume",
        mount,
        (container.Mounts ?? []).filter((entry) => entry.Type === "volume" && entry.Source),
      ),
      el(
        "datalist",
        { id: "volumes" },
        [...new Set(state.volumes.map(({ name }) => name))].map((name) => el("option", { value: name })),
      ),
      pairs("Environment", "Add a variable", variable, container.Env ?? []),
    ),
    taskSettingsSections(spec, isNative, nodes),
  ];
}

function read(form, existing, spec) {
  const formData = new FormData(form),
    formValues = Object.fromEntries(formData),
    { tasks } = form.elements;
  const isNative = spec ? !spec.TaskTemplate.ContainerSpec.Image : formValues.what === "program";
  const life =
    formValues.life ?? (spec.Mode.ReplicatedJob?.Schedule ? "often" : spec.Mode.Replicated ? "always" : "once");
  return {
    ...formValues,
    ...(life === "always" && readScaling(form, formValues)),
    ...readTaskSettings(form, formValues),
    life,
    wasAutoscaled: Boolean(existing?.scaling),
    what: isNative ? "program" : "image",
    name: existing?.name ?? formValues.name.trim(),
    image: formValues.image?.trim() ?? "",
    host: formValues.host.trim(),
    tasks: tasks?.valueAsNumber ?? 1,
    secrets: formData.getAll("secret"),
    configs: formData.getAll("config"),
    env: variables(form),
    volumes: volumes(form),
    ports: ports(form),
  };
}

function missingFieldMessage({ what, image, command, name, reach, host }) {
  if (what === "image" && !image) return "Enter an image.";
  if (what === "program" && !command.trim()) return "Enter a command.";
  if (!name) return "Enter a service name.";
  return reach === "site" && !host ? "Enter a domain name." : "";
}

// Hides the fields that belong to unselected options.
function updateVisibility(form) {
  const formData = new FormData(form);
  for (const entry of form.querySelectorAll("[data-when]")) {
    const [name, values] = entry.dataset.when.split("=");
    entry.hidden = formData.has(name) && !values.split(",").includes(formData.get(name));
  }
}

// -- Preview

function buildForm(existing, service, state, choices) {
  const spec = service?.Spec,
    what = { id: existing?.id ?? "", version: service?.Version.Index };
  const plan = el("div", { role: "status" }),
    problem = el("p", { class: "bad", role: "alert" }),
    stackFile = el("pre");
  const submitButton = el("button", { class: "first", form: "ask", disabled: true }, existing ? "Update" : "Deploy");
  const form = el("form", { class: "ask", id: "ask", novalidate: true }, formSections(existing, spec, state, choices));
  const initial = existing && read(form, existing, spec),
    unedited = existing && specOf(initial, spec, state);
  let timer = 0,
    pendingSpec = "",
    previewedSpec = "";

  const buildSpec = (formValues) => {
    const { Test: test } = formValues.health;
    const checkProblem = String(test) !== String(initial?.health.Test) && findCheckProblem(test);
    if (checkProblem) throw new Error(checkProblem);
    const edited = specOf(formValues, spec, state);
    return existing ? keepUnedited(spec, unedited, edited) : edited;
  };
  const loadPreview = async () => {
    const at = pendingSpec;
    try {
      const response = await api.plan(what, JSON.parse(at));
      if (at !== pendingSpec) return;
      plan.replaceChildren(...renderPreview(existing ? response : { ...response, changes: [] }));
      submitButton.disabled = Boolean(existing) && !response.changes.length;
      previewedSpec = at;
    } catch (error) {
      if (at === pendingSpec) problem.textContent = error.message;
    }
  };
  const onChange = () => {
    updateVisibility(form);
    clearTimeout(timer);
    problem.textContent = "";
    try {
      const formValues = read(form, existing, spec),
        missingText = missingFieldMessage(formValues);
      if (!existing) stackFile.textContent = fileOf(formValues);
      const now = missingText ? "" : JSON.stringify(buildSpec(formValues));
      if (now === pendingSpec && now) return;
      pendingSpec = now;
      submitButton.disabled = true;
      if (missingText) plan.replaceChildren(el("p", { class: "faint" }, missingText));
      else timer = setTimeout(loadPreview, DEBOUNCE_MS);
    } catch (error) {
      pendingSpec = "";
      submitButton.disabled = true;
      plan.replaceChildren();
      problem.textContent = error.message;
    }
  };
  form.oninput = onChange;
  form.onclick = (event) => {
    if (event.target.matches("button")) onChange();
  };
  if (!existing) {
    form.elements.image.onchange = () => {
      // Suggest a service name based on the image.
      form.elements.name.value ||= form.elements.image.value.split("/").at(-1).split(/[:@]/)[0];
      onChange();
    };
  }
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (!previewedSpec || previewedSpec !== pendingSpec) return; // submit only the spec that was previewed
    submitButton.disabled = true;
    try {
      const formValues = JSON.parse(previewedSpec);
      await api.saveService(what, formValues);
      toast(existing ? `Updating ${existing.name}` : `Deploying ${formValues.Name}`);
      location.hash = existing ? address("service", existing.id) : formValues.Mode.ReplicatedJob ? "#/jobs" : "#/";
    } catch (error) {
      problem.textContent = error.message;
      submitButton.disabled = false;
    }
  };
  onChange();
  return [
    form,
    el(
      "aside",
      { class: "plan", "aria-label": "Preview" },
      el("h2", {}, "Preview"),
      plan,
      problem,
      submitButton,
      !existing && el("details", {}, el("summary", {}, "Equivalent stack file"), stackFile),
    ),
  ];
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
      return notices.length ? notices : buildForm(existing, service, state, { networks, nodes });
    })
    .catch((error) => [el("p", { class: "bad" }, error.message)])
    .then((parts) => container.replaceChildren(...parts));
  return container;
}
