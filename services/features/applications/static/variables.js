// The Variables tab of an application. Edits are collected in the page, previewed, and then saved as one release.
// Values and edits exist only while the tab is open.

import { button, el, field, patch, statusIcon } from "./dom.js";
import { section } from "./components.js";
import { formDialog, messageLines } from "./form_dialog.js";
import { canEdit, hasRole, request } from "./api.js";
import { parseWarning, pluralize } from "./format.js";
import { extend } from "./extensions.js";

const POLL_MS = 1500;
// A release in any other state is still active.
const OUTCOMES = {
  succeeded: ["good", "succeeded."],
  "rolled back": ["bad", "failed and was rolled back. The previous variables are restored."],
  failed: ["bad", "failed. Check the values below, because the release was not completely undone."],
  superseded: ["warn", "was superseded by another change before it was verified."],
};

const TEXT = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
const findStored = (tab, name) => tab.list.variables.find((each) => each.name === name);

// -- Edits. `tab.edits` maps a name to its new value, or to null for a removal.

function stage(tab, name, value) {
  const stored = findStored(tab, name);
  if (value === (stored?.value ?? null) && !stored?.needs_approval) tab.edits.delete(name);
  else tab.edits.set(name, value);
  tab.message = "";
  render(tab);
}

function editVariable(tab, name) {
  const old = name ? (tab.edits.get(name) ?? findStored(tab, name).value) : "";
  const value = el("textarea", { rows: 3, ...TEXT }, old),
    shown = value.value; // a text area converts carriage returns to line feeds
  const nameInput = el("input", { name: "name", required: true, pattern: "[A-Za-z_][A-Za-z0-9_.:\\-]*", ...TEXT });
  const content = [
    !name && field("Name", nameInput, "Use letters, digits, and _."),
    field("Value", value, shown !== old && "Editing this value converts its carriage returns to line feeds."),
  ];
  formDialog(name ? `Change ${name}` : "Add a variable", content, name ? "Change" : "Add", (values) => {
    if (!name && (findStored(tab, values.name) || tab.edits.has(values.name)))
      throw new Error("This variable already exists. Change it in the list.");
    stage(tab, name ?? values.name, value.value === shown ? old : value.value);
  });
}

function paste(tab) {
  const text = el("textarea", { rows: 8, required: true, placeholder: "NAME=value", ...TEXT });
  const hint = "Variables with the same names are replaced. A $ has no special meaning.";
  formDialog("Paste a .env file", field("Variables", text, hint), "Add", async () => {
    const { values, warnings } = await request("POST", "/ui/env-file", { text: text.value });
    if (!Object.keys(values).length) throw new Error("The text has no line of the form NAME=value.");
    for (const [name, value] of Object.entries(values)) stage(tab, name, value);
    tab.message = warnings.join("\n") || (tab.edits.size ? "" : "The variables already have these values.");
    render(tab);
  });
}

function describeEdit(tab, name) {
  const value = tab.edits.get(name),
    stored = findStored(tab, name);
  if (value === undefined) return "";
  if (value === null) return "remove";
  if (!stored) return "add";
  return stored.value === value ? "approve" : "change";
}

// -- Preview and release

function previewContent(tab, { restarted, rerun, deferred, notes }) {
  const names = (kind) => [...tab.edits.keys()].filter((name) => describeEdit(tab, name) === kind);
  const line = (label, list) => list.length > 0 && el("p", {}, el("b", {}, `${label}: `), list.join(", "));
  const isRelease = restarted.length + rerun.length > 0;
  return [
    ["Add", "Change", "Approve", "Remove"].map((label) => line(label, names(label.toLowerCase()))),
    line("Runs again first", rerun),
    line("Restarts", restarted),
    deferred.length > 0 && messageLines(`Only the next \`swarmctl deploy\` applies ${deferred.join(", ")}`),
    notes.map((note) => messageLines(note, { class: parseWarning(note) ? "warn" : "faint" })),
    el("p", { class: "faint" }, isRelease ? "A change that breaks a working process is rolled back." : "Nothing restarts."),
  ];
}

async function review(tab) {
  const edits = [...tab.edits];
  const body = {
    version: tab.list.version,
    set: Object.fromEntries(edits.filter(([, value]) => value !== null)),
    unset: edits.filter(([, value]) => value === null).map(([name]) => name),
  };
  Object.assign(tab, { isBusy: true, message: "" });
  render(tab);
  try {
    const { effects, preview } = await request("POST", `${tab.path}/preview`, body);
    const verb = effects.restarted.length ? "Save and restart" : "Save";
    if (tab.isOpen)
      formDialog(`Save the variables of ${tab.name}?`, previewContent(tab, effects), verb, () =>
        save(tab, { ...body, preview }),
      );
  } catch (error) {
    tab.message = error.message;
    await load(tab);
  }
  tab.isBusy = false;
  render(tab);
}

async function save(tab, body) {
  try {
    const { release: number } = await request("POST", tab.path, body);
    tab.edits.clear();
    tab.release = number ? { number, state: "deploying", errors: [] } : null;
    tab.message = number ? "" : "The variables are saved. No release was recorded.";
  } catch (error) {
    tab.message = error.message;
  }
  await load(tab);
  if (isReleasing(tab)) follow(tab);
}

const isReleasing = ({ release }) => Boolean(release) && !OUTCOMES[release.state];

async function follow(tab) {
  if (!tab.isOpen) return;
  const { release } = tab,
    path = `/ui/releases/${encodeURIComponent(tab.name)}`;
  try {
    const { state } = (await request("GET", path)).find((each) => each.number === release.number) ?? release;
    const { errors } = OUTCOMES[state] ? await request("GET", `${path}/${release.number}`) : release;
    if (OUTCOMES[state]) await load(tab);
    Object.assign(release, { state, errors, loadError: "" });
  } catch (error) {
    release.loadError = error.message;
  }
  render(tab);
  if (tab.release === release && isReleasing(tab)) setTimeout(follow, POLL_MS, tab);
}

// Reads the variables. An edit is dropped if its variable has changed, so that it can't overwrite an unseen value.
async function load(tab) {
  try {
    const list = await request("GET", tab.path);
    const valueIn = ({ variables }, name) => variables.find((each) => each.name === name)?.value;
    const stale = [...tab.edits.keys()].filter((name) => valueIn(list, name) !== valueIn(tab.list, name));
    const lost = stale.filter((name) => (valueIn(list, name) ?? null) !== tab.edits.get(name));
    for (const name of stale) tab.edits.delete(name);
    if (lost.length) tab.message += `\nAnother change affected ${lost.join(", ")}. Check the new values, and edit again.`;
    tab.list = list;
  } catch (error) {
    tab.message += `\n${error.message}`;
  }
  render(tab);
}

// -- Rendering

function releaseStatus({ number, state, errors, loadError }) {
  const [status, text] = OUTCOMES[state] ?? ["wait", `is ${state}…`];
  return el(
    "div",
    { class: `reasons ${status === "bad" ? "bad" : ""}`, id: "variables-release", role: "status" },
    el("p", { class: `status ${status}` }, statusIcon(status, ""), el("span", {}, `Release ${number} ${text}`)),
    loadError && el("p", { class: "faint" }, loadError),
    errors.map((error) => el("pre", {}, error)),
  );
}

function variableRow(tab, name) {
  const stored = findStored(tab, name),
    edit = describeEdit(tab, name),
    value = tab.edits.get(name) ?? stored?.value ?? null,
    isShown = tab.revealed.has(name);
  const action = (text, run) =>
    button(
      text,
      () => {
        run();
        render(tab);
      },
      { class: "plain", "aria-label": `${text} ${name}`, disabled: tab.isBusy },
    );
  const tag = edit ? `to ${edit}` : stored.needs_approval && "needs an admin's approval";
  return el(
    "li",
    { class: "row", id: `variable-${name}` },
    el("span", {}, el("b", { class: "name" }, name), " ", tag && el("span", { class: "tag" }, tag)),
    el(
      "span",
      { class: "both-acts" },
      value !== null && action(isShown ? "Hide" : "Show", () => tab.revealed[isShown ? "delete" : "add"](name)),
      tab.canEdit && edit !== "remove" && action("Edit", () => editVariable(tab, name)),
      tab.canEdit && (edit ? action("Undo", () => tab.edits.delete(name)) : action("Remove", () => stage(tab, name, null))),
    ),
    isShown && (value ? el("pre", {}, value) : el("p", { class: "faint" }, "The value is empty.")),
  );
}

function attachedRow(tab, { name, origin, is_pending: isPending }) {
  const detail = findStored(tab, name) ? ", replaced by the variable above" : isPending ? ", at the next deployment" : "";
  return el(
    "li",
    { class: "row" },
    el("b", { class: "name" }, name),
    el("p", { class: "faint" }, `from ${origin}${detail}`),
  );
}

function listContent(tab) {
  const { list, edits } = tab,
    names = [...new Set([...list.variables.map((each) => each.name), ...edits.keys()])].sort();
  const discard = () => {
    edits.clear();
    render(tab);
  };
  const tool = (text, run, attributes) => button(text, run, { disabled: tab.isBusy, ...attributes });
  return [
    tab.canEdit &&
      el(
        "div",
        { class: "do", id: "variables-tools" },
        tool("Add…", () => editVariable(tab)),
        tool("Paste .env…", () => paste(tab)),
        edits.size > 0 && [
          tool("Discard", discard),
          tool(`Review ${pluralize(edits.size, "change")}…`, () => review(tab), { class: "first" }),
        ],
      ),
    !tab.canEdit &&
      hasRole("operator") &&
      el("p", { class: "faint" }, "Only admins can change these variables, because the application has an admin-only service."),
    list.outdated.length > 0 &&
      !isReleasing(tab) &&
      messageLines(`Until the next \`swarmctl deploy\`, these processes have other variables: ${list.outdated.join(", ")}`, {
        class: "faint",
      }),
    el(
      "ul",
      { id: "variables-list" },
      names.map((name) => variableRow(tab, name)),
      !names.length && el("li", { class: "none" }, "No variables are set. Those of a stack file aren't listed here."),
    ),
    list.attached.length > 0 &&
      section(
        "Attached",
        el(
          "ul",
          {},
          list.attached.map((each) => attachedRow(tab, each)),
        ),
      ),
  ];
}

function render(tab) {
  patch(
    tab.element,
    tab.release && releaseStatus(tab.release),
    tab.message && el("div", { class: "reasons", id: "variables-message", role: "alert" }, messageLines(tab.message.trim())),
    tab.list && listContent(tab),
  );
}

export function variablesTab({ name, services }) {
  const tab = {
    name,
    path: `/ui/variables/${encodeURIComponent(name)}`,
    element: el("div", { class: "variables" }),
    canEdit: services.filter((each) => each.is_app).every(canEdit),
    list: null,
    edits: new Map(),
    revealed: new Set(),
    release: null,
    message: "",
    isBusy: false,
    isOpen: true,
  };
  const stop = () => {
    tab.isOpen = false;
  };
  return { element: tab.element, start: () => load(tab), stop };
}

extend({
  stackTab: {
    key: "variables",
    after: "logs",
    label: "Variables",
    isShown: ({ services }) => hasRole("viewer") && services.some((entry) => entry.is_app),
    build: variablesTab,
  },
});
