// Runs a form that edits an object of the cluster. The server provides the values as text, and gets back only the
// changes: `{ version, changes }`. A field's change is its text. A list's change has `{ at, cells }` for each
// edited row, with null for an untouched cell. An added row has no `at`, and a removed one has no `cells`.

import { button, el } from "./dom.js";
import { diffList, renderPreview } from "./components.js";
import { discardDraft, loadDraft, saveDraft } from "./drafts.js";
import { preview, request } from "./api.js";

export const DEBOUNCE_MS = 350; // delay between the last keystroke and the preview request

// -- From the values to the controls, and back to changes

const namedControls = (form) => [...form.elements].filter((control) => control.name);
const cellsOf = (row) => [...row.querySelectorAll("input, textarea, select")];
const readFields = (form) => Object.fromEntries(new FormData(form));

function setFields(form, values) {
  for (const control of namedControls(form)) {
    const value = values[control.name];
    if (value === undefined) continue;
    if (control.type === "radio" || control.type === "checkbox") control.checked = control.value === value;
    else control.value = value;
  }
}

function setCells(row, cells) {
  for (const [column, control] of cellsOf(row).entries()) control.value = cells[column] ?? control.value;
  return row;
}

// Controls normalize line breaks, so an edit is detected by comparing with their initial text, not the values.
function fill(form, values, changes) {
  setFields(form, values);
  form.shown = readFields(form);
  setFields(form, changes);
  for (const list of form.querySelectorAll("[data-rows]")) {
    const rows = values[list.dataset.rows].map((cells) => setCells(list.createRow(cells), cells));
    for (const [at, row] of rows.entries()) Object.assign(row, { at, shown: cellsOf(row).map(({ value }) => value) });
    list.append(...rows);
    for (const { at, cells } of changes[list.dataset.rows] ?? []) {
      if (!cells) rows[at].remove();
      else setCells(rows[at] ?? list.appendChild(list.createRow([])), cells);
    }
    if (!list.firstChild) list.append(list.createRow([]));
  }
}

const withLineBreaksOf = (original = "", text) =>
  original.includes("\r\n") && !/(?<!\r)\n/.test(original) ? text.replaceAll("\n", "\r\n") : text;

function readRowChanges(list, values) {
  const changes = [],
    removed = new Set(values.keys());
  for (const row of list.children) {
    const { at, shown = [] } = row,
      controls = cellsOf(row);
    const cells = controls.map(({ value }, column) =>
      value === shown[column] ? null : withLineBreaksOf(values[at]?.[column], value),
    );
    const isEdited = cells.some((cell) => cell !== null);
    if (isEdited && controls.every((control) => control.matches("select") || !control.value.trim())) continue;
    removed.delete(at);
    if (isEdited) changes.push({ at, cells });
  }
  return [...changes, ...[...removed].map((at) => ({ at }))];
}

// The fields of an option that isn't selected are hidden, and don't count.
function readChanges(form, values) {
  const fields = readFields(form),
    changes = {};
  for (const entry of form.querySelectorAll("[data-when]")) {
    const [name, choices] = entry.dataset.when.split("=");
    entry.hidden = !choices.split(",").includes(fields[name] ?? values[name]);
  }
  for (const { name } of namedControls(form).filter((control) => !control.closest("[hidden]")))
    if (fields[name] !== form.shown[name]) changes[name] = withLineBreaksOf(values[name], fields[name] ?? "");
  for (const list of form.querySelectorAll("[data-rows]:not([hidden] *)")) {
    const rows = readRowChanges(list, values[list.dataset.rows]);
    if (rows.length) changes[list.dataset.rows] = rows;
  }
  return changes;
}

// -- Conflicts

// Finds each edited row among another user's rows: by all its cells, or else by those that identify it.
function rebaseRows(changes, before, after, keyColumns) {
  const list = (cells, columns) => [...after.keys()].filter((at) => columns.every((x) => after[at][x] === cells[x]));
  return changes.flatMap(({ at, cells }) => {
    const old = before[at] ?? cells,
      same = at === undefined ? [] : list(old, [...old.keys()]),
      found = same.length || !old[keyColumns[0]] ? same : list(old, keyColumns);
    if (found.length === 1) return [{ at: found[0], cells }];
    if (!found.length && (at === undefined || !cells)) return cells ? [{ cells }] : [];
    // Adding the row again would drop what the form doesn't show, such as a port's password.
    throw new Error("Another change has removed or replaced a row that you edited. Discard your changes to see it.");
  });
}

function rebase(form, changes, before, after) {
  const rebased = { ...changes };
  for (const { dataset } of form.querySelectorAll("[data-rows]")) {
    const { rows: name, keys } = dataset;
    if (changes[name]) rebased[name] = rebaseRows(changes[name], before[name], after[name], keys.split(","));
  }
  return rebased;
}

function listDifferences(before, after) {
  return Object.keys({ ...before, ...after }).flatMap((field) => {
    const [was, now] = [before[field] ?? [], after[field] ?? []];
    if (JSON.stringify(was) === JSON.stringify(now)) return [];
    const [removed, added] = [was.filter((item) => !now.includes(item)), now.filter((item) => !was.includes(item))];
    const [old, current] = removed.length || added.length ? [removed, added] : [was, now];
    return [{ field, before: old.join("\n"), after: current.join("\n") }];
  });
}

// -- The form

function buildEditor(options, { read, changes: restored, isSent }, reload) {
  const { path, verb, presets, findMissing = () => "" } = options;
  const plan = el("div", { role: "status" }),
    problem = el("p", { class: "bad", role: "alert" }),
    submit = el("button", { class: "first", disabled: true }, verb),
    retry = button("Preview again", () => loadPreview(), { hidden: true }),
    discard = button("Discard changes", reload, { class: "plain" });
  const notice = isSent && el("p", { class: "warn" }, "An update was rolled back. The form has your last changes.");
  const { form, parts } = options.build(read.values, [notice, plan, problem], [submit, retry, discard]);
  fill(form, read.values, restored);
  let timer = 0,
    changes = null,
    previewed = null;

  // After a conflict, the preview is that of the user's changes on top of the current version.
  async function fetchPreview(sent) {
    const result = await preview(`/ui/plan/${path}`, { version: sent.read.version, changes: sent.changes });
    if (!result.conflict) return { ...sent, result };
    const rebased = rebase(form, sent.changes, sent.read.values, result.conflict.values);
    return fetchPreview({ read: result.conflict, changes: rebased });
  }
  function show(next, error = "") {
    const hasConflict = Boolean(next) && next.read !== read;
    previewed = next;
    retry.hidden = Boolean(next);
    plan.replaceChildren(
      ...(hasConflict
        ? [
            el("h3", {}, "Changed since you opened the form"),
            diffList(listDifferences(read.settings, next.read.settings), ""),
            el("h3", {}, "Your changes"),
          ]
        : []),
      ...(next ? renderPreview(next.result) : []),
    );
    problem.textContent = next?.result.problem || error;
    submit.textContent = hasConflict ? "Apply yours on top" : verb;
    submit.disabled = !next || Boolean(next.result.problem) || (!presets && !next.result.changes.length);
    options.onPreview?.(next?.result);
  }
  async function loadPreview(error) {
    const requested = changes;
    const outcome = await fetchPreview({ read, changes }).then(
      (next) => [next, error],
      (failure) => [null, failure.message],
    );
    if (requested === changes) show(...outcome);
  }
  function onChange(event) {
    const current = readChanges(form, read.values),
      missing = findMissing(readFields(form));
    if (JSON.stringify(current) === JSON.stringify(changes)) return;
    [changes, previewed] = [current, null];
    discard.hidden = Object.keys(changes).every((name) => changes[name] === presets?.[name]);
    if (event && discard.hidden) discardDraft(path);
    else if (event) saveDraft(path, { read, changes });
    clearTimeout(timer);
    submit.disabled = true;
    problem.textContent = "";
    if (missing) plan.replaceChildren(el("p", { class: "faint" }, missing));
    else timer = setTimeout(loadPreview, event ? DEBOUNCE_MS : 0);
  }
  form.oninput = form.onchange = form.onclick = onChange;
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (submit.disabled) return; // only previewed changes are sent
    const { result, ...sent } = previewed;
    submit.disabled = form.inert = true;
    try {
      if (options.rechecksEffects && JSON.stringify((await fetchPreview(sent)).result) !== JSON.stringify(result))
        throw new Error("Nothing was saved, because the effects have changed. Review them and save again.");
      const { name } = await request("POST", `/ui/form/${path}`, { version: sent.read.version, changes: sent.changes });
      if (options.canRollBack) saveDraft(path, { ...sent, isSent: true });
      else discardDraft(path);
      options.onSaved(name, changes, reload);
    } catch (error) {
      await loadPreview(error.message);
    }
    form.inert = false;
  };
  onChange();
  return parts;
}

// Shows a form in `container`. The options are:
// - path: the object, such as "service/ID".
// - build(values, previewParts, buttons): returns `{ form, parts }`, with empty controls.
// - verb, onSaved(name, changes, reload), and optionally onPreview(result) and findMissing(fields).
// - presets: the initial changes of a form that creates an object.
// - canRollBack: whether sent changes are offered again if the object returns to its earlier version.
// - rechecksEffects: whether to save only if the effects are still as shown.
export async function openEditor(container, options) {
  const reload = () => {
    discardDraft(options.path);
    openEditor(container, options);
  };
  try {
    const read = await request("GET", `/ui/form/${options.path}`);
    let draft = loadDraft(options.path);
    if (draft?.isSent && !(read.is_rolled_back && read.version === draft.read.version)) {
      discardDraft(options.path);
      draft = null;
    }
    container.replaceChildren(...buildEditor(options, draft ?? { read, changes: options.presets ?? {} }, reload));
  } catch (error) {
    container.replaceChildren(el("p", { class: "bad" }, error.message));
  }
}
