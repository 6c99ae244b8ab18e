// The node panel's tab that edits labels. A change is saved only if the labels and its preview are still as shown.

import { button, el } from "./dom.js";
import { pairs, readRows, text } from "./fields.js";
import { renderPreview } from "./components.js";
import { toast } from "./dialogs.js";
import { request } from "./api.js";

const DEBOUNCE_MS = 350;
const NO_CHANGES = { effects: ["No changes."], warnings: [], changes: [] };

function labelRow([name, value] = ["", ""]) {
  const row = el(
    "div",
    { "data-of": "label", class: "removable" },
    text("", { "aria-label": "Label name", placeholder: "name", value: name }),
    text("", { "aria-label": `Value of ${name || "the label"}`, placeholder: "value", value }),
  );
  const remove = () => {
    const form = row.closest("form");
    row.parentNode.nextSibling.focus();
    row.remove();
    form.oninput();
  };
  row.append(button("Remove", remove, { class: "plain", "aria-label": `Remove ${name || "the label"}` }));
  // An input drops line breaks, so unedited text is taken from the label itself.
  row.texts = [name, value].map((original, at) => ({ original, shown: row.children[at].value }));
  return row;
}

function readLabels(form) {
  const labels = readRows(form, "label")
    .map(([{ texts }, ...values]) =>
      values.map((value, at) => (value === texts[at].shown ? texts[at].original : value.trim())),
    )
    .filter(([name, value]) => name || value);
  if (labels.some(([name]) => !name)) throw new Error("Enter a name for each label.");
  if (new Set(labels.map(([name]) => name)).size < labels.length) throw new Error("Enter each label name only once.");
  return Object.fromEntries(labels);
}

function listChanges(before, after) {
  const line = (labels, name) => (Object.hasOwn(labels, name) ? `${name}=${labels[name]}` : "");
  return Object.keys({ ...before, ...after })
    .map((name) => ({ field: "Label", before: line(before, name), after: line(after, name) }))
    .filter((change) => change.before !== change.after);
}

function buildForm({ id, name }, before, reload) {
  const plan = el("div", { role: "status" }),
    problem = el("p", { class: "bad", role: "alert" }),
    submitButton = el("button", { class: "first", disabled: true }, "Save labels");
  const form = el(
    "form",
    { class: "labels" },
    pairs("Labels for placement constraints", "Add a label", labelRow, Object.entries(before)),
    plan,
    problem,
    el("div", { class: "do" }, submitButton, button("Reload", reload)),
  );
  let timer = 0,
    edits = 0,
    shown = null;

  const fetchPreview = async (after) => {
    const changes = listChanges(before, after);
    if (!changes.length) return NO_CHANGES;
    if (Object.keys(after).some((key) => key.includes("=") && !Object.hasOwn(before, key)))
      throw new Error("A label name can't contain =. Enter the name and the value in separate fields.");
    return { ...(await request("POST", `/ui/node/${id}/plan`, { before, after })), changes, after };
  };
  const show = (preview) => {
    shown = preview;
    plan.replaceChildren(...(preview ? renderPreview(preview) : []));
    submitButton.disabled = !preview?.changes.length;
  };
  const loadPreview = async () => {
    const at = edits;
    try {
      const preview = await fetchPreview(readLabels(form));
      if (at === edits) show(preview);
    } catch (error) {
      if (at !== edits) return;
      show(null);
      problem.textContent = error.message;
    }
  };
  form.oninput = () => {
    edits += 1;
    submitButton.disabled = true;
    problem.textContent = "";
    clearTimeout(timer);
    timer = setTimeout(loadPreview, DEBOUNCE_MS);
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    const confirmed = shown;
    submitButton.disabled = true;
    problem.textContent = "";
    form.inert = true;
    try {
      // The preview rejects changed labels, and this version rejects a change that is made after the preview.
      const { Spec: spec, Version: version } = await request("GET", `/nodes/${id}`);
      const preview = await fetchPreview(confirmed.after);
      show(preview);
      if (JSON.stringify(preview) !== JSON.stringify(confirmed))
        throw new Error("Nothing was saved, because the effects have changed. Review them and save again.");
      await request("POST", `/nodes/${id}/update?version=${version.Index}`, { ...spec, Labels: confirmed.after });
      toast(`Saved the labels of ${name}`);
      await reload();
    } catch (error) {
      problem.textContent = error.message;
      submitButton.disabled = false;
    } finally {
      form.inert = false;
    }
  };
  return form;
}

export function labelsTab(node) {
  const element = el("div");
  const load = () =>
    request("GET", `/nodes/${node.id}`).then(
      ({ Spec: spec }) => element.replaceChildren(buildForm(node, spec.Labels ?? {}, load)),
      (error) => element.replaceChildren(el("p", { class: "bad" }, error.message)),
    );
  return { element, start: load };
}
