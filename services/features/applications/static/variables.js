// The Variables tab of an application. Edits are collected in the page, previewed, and then saved as one release.
// They stay a draft until that release succeeds.

import { button, el, field, statusIcon } from "./dom.js";
import { section } from "./components.js";
import { discardDraft, loadDraft, saveDraft } from "./drafts.js";
import { formDialog, messageLines } from "./form_dialog.js";
import { canEdit, hasRole, request } from "./api.js";
import { pluralize } from "./format.js";
import { requestRender } from "./lists.js";
import { liveQuery } from "./query_cache.js";
import { queryFailure, queryReleases } from "./releases.js";
import { extend } from "./extensions.js";

const TEXT = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
const findStored = (tab, name) => tab.list.variables.find((each) => each.name === name);
const storedValue = (tab, name) => findStored(tab, name)?.value ?? null;

// The state that lasts only while the tab is open.
const createView = () => ({ revealed: new Set(), message: "", isBusy: false });
let view = createView();
addEventListener("hashchange", () => {
  view = createView();
  requestRender();
});

function updateView(changes) {
  Object.assign(view, changes);
  requestRender();
}

// -- Edits. Each has a `name`, a `value`, the `base` value that the user saw, and whether it `isSent` in the draft's
// `release`. A value is null if the variable isn't set.

const draftKey = (tab) => `variables ${tab.name}`;
const readDraft = (tab) => loadDraft(draftKey(tab)) ?? { edits: [], release: 0 };

function changeDraft(tab, change) {
  const draft = readDraft(tab);
  saveDraft(draftKey(tab), { ...draft, ...change(draft) });
}

const hasEffect = (tab, { name, value }) => value !== storedValue(tab, name) || findStored(tab, name)?.needs_approval;
const isConflict = (tab, { name, value, base }) => ![base, value].includes(storedValue(tab, name));

// `tab` is the rendering that the user acted on, so `base` isn't a value that arrived while a dialog was open.
// Without `value`, this undoes the edit.
function stage(tab, name, value) {
  const edit = { name, value, base: storedValue(tab, name) },
    added = value !== undefined && hasEffect(tab, edit) ? [edit] : [];
  changeDraft(tab, ({ edits }) => ({ edits: [...edits.filter((each) => each.name !== name), ...added] }));
  updateView({ message: "" });
}

function editVariable(tab, name) {
  const old = name ? (tab.edits.get(name)?.value ?? storedValue(tab, name)) : "";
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
    const isNew = readDraft(tab).edits.length > 0;
    updateView({ message: warnings.join("\n") || (isNew ? "" : "The variables already have these values.") });
  });
}

function describeEdit(tab, name) {
  const value = tab.edits.get(name)?.value,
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
    notes.map((note) => messageLines(note, { class: "warn" })),
    el("p", { class: "faint" }, isRelease ? "A change that breaks a working process is rolled back." : "Nothing restarts."),
  ];
}

async function review(tab) {
  const edits = [...tab.edits.values()],
    openedView = view;
  const body = {
    version: tab.list.version,
    set: Object.fromEntries(edits.filter(({ value }) => value !== null).map(({ name, value }) => [name, value])),
    unset: edits.filter(({ value }) => value === null).map(({ name }) => name),
  };
  updateView({ isBusy: true, message: "" });
  try {
    const { effects, preview } = await request("POST", `${tab.path}/preview`, body);
    const verb = effects.restarted.length ? "Save and restart" : "Save";
    if (view === openedView)
      formDialog(`Save the variables of ${tab.name}?`, previewContent(tab, effects), verb, () =>
        save(tab, { ...body, preview }),
      );
  } catch (error) {
    openedView.message = error.message;
  }
  updateView({ isBusy: false });
}

async function save(tab, body) {
  const openedView = view;
  try {
    const { release } = await request("POST", tab.path, body);
    // The user can close the dialog and edit again during the request.
    const mark = (edit) => ({ ...edit, isSent: edit.value === tab.edits.get(edit.name)?.value || !hasEffect(tab, edit) });
    changeDraft(tab, ({ edits }) => ({ release, edits: edits.map(mark).filter((edit) => release || !edit.isSent) }));
    openedView.message = release ? "" : "The variables are saved. No release was recorded.";
  } catch (error) {
    openedView.message = error.message;
  }
  requestRender();
}

// -- Rendering

function releaseStatus({ name, release, edits }) {
  const { number, standing, outcome } = release,
    { errors = [], loadError } = queryFailure(name, release) || {};
  const note = release.is_undone && edits.size > 0 && "The previous variables are restored. Your changes are kept below.";
  return el(
    "div",
    { class: `reasons ${standing === "bad" ? "bad" : ""}`, id: "variables-release", role: "status" },
    el("p", { class: `status ${standing}` }, statusIcon(standing, ""), el("span", {}, `Release ${number} ${outcome}`)),
    [note, loadError].map((text) => text && el("p", {}, text)),
    errors.map((error) => el("pre", {}, error)),
  );
}

const showValue = (value) =>
  value ? el("pre", {}, value) : el("p", { class: "faint" }, value === null ? "It isn't set." : "The value is empty.");

function variableRow(tab, name) {
  const edit = tab.edits.get(name),
    verb = describeEdit(tab, name),
    value = edit?.value ?? storedValue(tab, name),
    hasConflict = Boolean(edit) && isConflict(tab, edit),
    isShown = view.revealed.has(name);
  const action = (text, run) =>
    button(text, run, { class: "plain", "aria-label": `${text} ${name}`, disabled: view.isBusy });
  const toggle = () => updateView({ revealed: view.revealed.symmetricDifference(new Set([name])) });
  const tag = verb ? `to ${verb}` : findStored(tab, name).needs_approval && "needs an admin's approval";
  const actions = hasConflict
    ? [action("Keep mine", () => stage(tab, name, edit.value)), action("Keep theirs", () => stage(tab, name))]
    : [
        value !== null && action(isShown ? "Hide" : "Show", toggle),
        tab.canEdit && verb !== "remove" && action("Edit", () => editVariable(tab, name)),
        tab.canEdit && (edit ? action("Undo", () => stage(tab, name)) : action("Remove", () => stage(tab, name, null))),
      ];
  const versions = hasConflict && [
    el("p", { class: "warn" }, "Another change affected this variable. Theirs:"),
    showValue(storedValue(tab, name)),
    el("p", { class: "warn" }, "Yours:"),
    showValue(edit.value),
  ];
  return el(
    "li",
    { class: "row", id: `variable-${name}` },
    el("span", {}, el("b", { class: "name" }, name), " ", tag && el("span", { class: "tag" }, tag)),
    el("span", { class: "both-acts" }, actions),
    versions || (isShown && showValue(value)),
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
    discardDraft(draftKey(tab));
    requestRender();
  };
  const isBlocked = view.isBusy || [...edits.values()].some((edit) => isConflict(tab, edit));
  const tool = (text, run, attributes) => button(text, run, { disabled: view.isBusy, ...attributes });
  return [
    tab.canEdit &&
      el(
        "div",
        { class: "do", id: "variables-tools" },
        tool("Add…", () => editVariable(tab)),
        tool("Paste .env…", () => paste(tab)),
        edits.size > 0 && [
          tool("Discard", discard),
          tool(`Review ${pluralize(edits.size, "change")}…`, () => review(tab), { class: "first", disabled: isBlocked }),
        ],
      ),
    !tab.canEdit &&
      hasRole("operator") &&
      el("p", { class: "faint" }, "Only admins can change these variables, because the application has an admin-only service."),
    list.outdated.length > 0 &&
      !tab.isReleasing &&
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

function variablesTab({ name, services }) {
  const path = `/ui/variables/${encodeURIComponent(name)}`,
    tab = { name, path, list: liveQuery(path), canEdit: services.filter((each) => each.is_app).every(canEdit) };
  const history = queryReleases(name),
    { release: number } = readDraft(tab);
  if (!tab.list?.variables) return [tab.list && el("p", { class: "none", role: "alert" }, tab.list.loadError)];
  tab.release = history?.find?.((each) => each.number === number);
  tab.isReleasing = tab.release?.standing === "wait";
  const standing = tab.release?.standing ?? (history?.[0]?.number > number && "done");
  const isApplied = (edit) => edit.isSent && (standing === "good" || (standing === "done" && !hasEffect(tab, edit)));
  if (readDraft(tab).edits.some(isApplied)) changeDraft(tab, ({ edits }) => ({ edits: edits.filter((x) => !isApplied(x)) }));
  // An edit without an effect stays in the draft, because a rollback can still undo its value.
  const pending = readDraft(tab).edits.filter((edit) => hasEffect(tab, edit) && !(edit.isSent && tab.isReleasing));
  tab.edits = new Map(pending.map((edit) => [edit.name, edit]));
  return [
    el(
      "div",
      { class: "variables" },
      tab.release && (tab.release === history[0] || pending.some((edit) => edit.isSent)) && releaseStatus(tab),
      view.message && el("div", { class: "reasons", id: "variables-message", role: "alert" }, messageLines(view.message)),
      listContent(tab),
    ),
  ];
}

extend({
  stackTab: {
    key: "variables",
    after: "logs",
    label: "Variables",
    isShown: ({ services }) => hasRole("viewer") && services.some((entry) => entry.is_app),
    live: variablesTab,
  },
});
