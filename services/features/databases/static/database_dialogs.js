// The dialogs that create a database, restore one, and replace one's data. Each shows the server's preview of its
// current values, and can be submitted only with that preview.

import { button, byId, el, field, patch, withInlineCode } from "./dom.js";
import { options, text } from "./fields.js";
import { coverageList } from "./components.js";
import { preview as requestPreview, request, me } from "./api.js";
import { ZONE } from "./format.js";

const PREVIEW_DELAY_MS = 300;
const NAME_LENGTH_MAX = 46;
const ENGINE_NAMES = { postgres: "PostgreSQL", valkey: "Valkey" };

export const formatEngine = (engine, version) => `${ENGINE_NAMES[engine]} ${version}`;
const volumeOf = ({ definition }) => definition.instance.data_volume;
const nameInput = (attributes) =>
  text("database", { required: true, maxlength: NAME_LENGTH_MAX, autocapitalize: "none", ...attributes });
const line = (words, style) => el("p", { class: style }, withInlineCode(words));

// `read` returns the request, or nothing while the form is incomplete. `confirmation` is a field outside the preview.
function openDialog({ heading, verb, label, fields, read, confirmation, onStart }) {
  const dialog = byId("dialog"),
    preview = el("div", { class: "effects", id: "effects", role: "status" }),
    submit = el("button", { class: confirmation ? "danger first" : "first", disabled: true }, label);
  const cancel = button("Cancel", () => dialog.close());
  const form = el(
    "form",
    {},
    el("h2", { id: "dialog-title" }, heading),
    fields,
    preview,
    confirmation?.element,
    el("div", { class: "do" }, cancel, submit),
  );
  let shown = null, // the request that the preview describes
    awaited = null, // the request whose preview is loading
    timer = 0;
  const isCurrent = (body) => Boolean(body) && JSON.stringify(body) === JSON.stringify(read());
  const updateButton = () => (submit.disabled = !isCurrent(shown) || confirmation?.isGiven() === false);
  const showError = (error) => patch(preview, el("p", { class: "bad" }, withInlineCode(error.message)));
  async function loadPreview() {
    if (isCurrent(shown) || isCurrent(awaited)) return;
    const body = read();
    [shown, awaited, submit.disabled] = [null, body, true];
    if (!body) return patch(preview);
    const plan = await requestPreview(`/ui/databases/${verb}/plan`, body).catch((error) => ({ error }));
    if (body !== awaited) return;
    awaited = null;
    if (!isCurrent(body)) return;
    if (plan.error) return showError(plan.error);
    const lines = [plan.effects.map((each) => line(each)), plan.warnings.map((each) => line(each, "warn"))];
    patch(preview, lines);
    shown = body;
    updateButton();
  }
  form.oninput = () => {
    updateButton();
    clearTimeout(timer);
    timer = setTimeout(loadPreview, PREVIEW_DELAY_MS);
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    clearTimeout(timer);
    const body = { ...shown, ...confirmation?.read() };
    [shown, submit.disabled] = [null, true];
    try {
      const operation = await request("POST", `/ui/databases/${verb}`, body);
      if (form.isConnected) dialog.close();
      onStart(operation);
    } catch (error) {
      showError(error);
    }
  };
  dialog.replaceChildren(form);
  dialog.showModal();
  loadPreview();
  return form;
}

// Calls a function after each rendering of the dashboard, until the dialog closes.
function onEachDraw(listener) {
  addEventListener("draw", listener);
  byId("dialog").addEventListener("close", () => removeEventListener("draw", listener), { once: true });
}

// -- Create

export function openCreateDialog(engines, { services }, databases, onStart) {
  const name = nameInput({ placeholder: me.stacks.length ? `${me.stacks[0].replace(/\*.*/, "")}_db` : "shop-db" });
  const labels = engines.map((each) => [each, formatEngine(...each.split(":"))]),
    engine = el("select", { name: "engine" }, options(labels, engines[0]));
  const ha = el("input", { type: "checkbox", name: "ha" }),
    haLabel = el("label", { class: "check" }, ha, "Highly available (needs three managers)");
  engine.oninput = () => (haLabel.hidden = !engine.value.startsWith("postgres"));
  const parts = new Set(databases.flatMap((each) => [each.name, `${each.name}-archiver`]));
  const apps = new Set(services.filter((x) => !x.system && !parts.has(x.name)).map((x) => x.stack || x.name));
  const targets = [["", "Nothing"], ...[...apps].sort().map((each) => [each, each])],
    attach = el("select", { name: "attach" }, options(targets, ""));
  const read = () =>
    name.value.trim() && {
      name: name.value.trim(),
      engine: engine.value,
      ha: ha.checked && !haLabel.hidden,
      attach: attach.value,
    };
  const coverage = el("div"),
    showCoverage = () => patch(coverage, coverageList("cluster", "new database"));
  showCoverage();
  onEachDraw(showCoverage);
  const fields = [field("Name", name), field("Engine", engine), field("Attach to", attach), haLabel, coverage];
  openDialog({ heading: "New database", verb: "create", label: "Create", fields, read, onStart });
}

// -- Restore

// Returns a Unix time as the value of a datetime-local input, in UTC or in the browser's time zone.
function toInputValue(seconds, zone) {
  const offset = zone === "UTC" ? 0 : new Date(seconds * 1000).getTimezoneOffset() * 60;
  return new Date((seconds - offset) * 1000).toISOString().slice(0, 19);
}
const fromInputValue = (value, zone) => new Date(zone === "UTC" ? `${value}Z` : value).getTime() / 1000;
export const formatMoment = (seconds, zone = ZONE) => toInputValue(Math.floor(seconds), zone).replace("T", " ");
// A time means the end of its second, so the last second of a period isn't complete.
export const wholeSeconds = ({ start, end }) => [Math.floor(start), Math.max(Math.floor(start), Math.floor(end) - 1)];

function unusedName(source, databases) {
  for (let number = 1; ; number += 1) {
    const suffix = number === 1 ? "-restored" : `-restored-${number}`,
      name = source.slice(0, NAME_LENGTH_MAX - suffix.length) + suffix;
    if (!databases.some((each) => each.name === name)) return name;
  }
}

// `getDatabases` returns the latest statuses, because the restorable period grows while the dialog is open.
export function openRestoreDialog(source, getDatabases, now, onStart) {
  const getRestorable = () => getDatabases().find((x) => x.name === source.name)?.restorable ?? [];
  const getPeriods = () => getRestorable().map(wholeSeconds);
  const name = nameInput({ value: unusedName(source.name, getDatabases()) }),
    time = el("input", { type: "datetime-local", name: "at", step: 1, required: true }),
    echo = el("small", { id: "restore-time" });
  time.setAttribute("aria-describedby", echo.id);
  // In the hour that the end of daylight saving time repeats, only UTC can express every time.
  const zones = [...new Set([ZONE, "UTC"])].map((each) => [each, each]),
    zone = el("select", { name: "zone" }, options(zones, ZONE));
  let at = getPeriods().at(-1)?.[1] ?? Math.floor(now) - 1,
    isChosen = false;
  const isCovered = () => !getPeriods().length || getRestorable().some((x) => x.start < at + 1 && at + 1 <= x.end);
  function update() {
    const periods = getPeriods(),
      ranges = periods.map((period) => period.map((each) => formatMoment(each, zone.value)).join(" to "));
    // Changing a limit resets a field that is being typed in.
    if (periods.length && document.activeElement !== time)
      [time.min, time.max] = [periods[0][0], periods.at(-1)[1]].map((each) => toInputValue(each, zone.value));
    const chosen = Number.isFinite(at) && at > 0 && at < 2 ** 35 ? `That is ${formatMoment(at, "UTC")} UTC. ` : "";
    const limits = `${isCovered() ? "Restorable:" : "Choose a time from"} ${ranges.join(", or ")} (${zone.value}).`;
    echo.textContent = chosen + (ranges.length ? limits : "");
    echo.className = isCovered() ? "" : "bad";
  }
  time.oninput = () => {
    [at, isChosen] = [fromInputValue(time.value, zone.value), true];
    update();
  };
  zone.oninput = () => {
    if (Number.isFinite(at)) time.value = toInputValue(at, zone.value);
    update();
  };
  zone.oninput();
  const read = () =>
    name.value.trim() &&
    Number.isFinite(at) &&
    isCovered() && { name: name.value.trim(), source: source.name, source_volume: volumeOf(source), at };
  const fields = [field("Time", time), echo, field("Time zone", zone), field("Name of the new database", name)];
  const heading = `Restore ${source.name}`,
    form = openDialog({ heading, verb: "restore", label: "Restore as a new database", fields, read, onStart });
  form.noValidate = true; // `read` checks the time against the latest periods
  onEachDraw(() => {
    // A new period may not have a whole second yet, so the default follows it until it does.
    const isMoved = !isChosen && !isCovered();
    if (isMoved) at = getPeriods().at(-1)[1];
    if (isMoved) zone.oninput();
    else update();
    if (isMoved || !form.querySelector("#effects").hasChildNodes()) form.oninput();
  });
}

// -- Replace the data of a database with that of another, as `swarmctl db promote` does

export function openPromoteDialog(candidate, targets, onStart) {
  const likely = targets.findLast((each) => candidate.name.startsWith(`${each.name}-`) && each.state !== "stopped");
  const names = [["", "Choose a database"], ...targets.map((each) => [each.name, each.name])],
    target = el("select", { name: "replace", required: true }, options(names, likely?.name ?? ""));
  const typed = text("confirm", { required: true, autocapitalize: "none" });
  const read = () =>
    target.value && {
      name: candidate.name,
      volume: volumeOf(candidate),
      replace: target.value,
      replace_volume: volumeOf(targets.find((each) => each.name === target.value)),
    };
  const confirmation = {
    element: field("To confirm, type the name of the database to replace", typed),
    isGiven: () => typed.value.trim() === target.value,
    read: () => ({ confirm: typed.value.trim() }),
  };
  const heading = `Use the data of ${candidate.name}`,
    fields = field("Database to replace", target);
  openDialog({ heading, verb: "promote", label: "Replace its data", fields, read, confirmation, onStart });
}
