// The node panel's tab that edits labels. A change is saved only if the labels and its preview are still as shown.

import { button, el } from "./dom.js";
import { rowList, text } from "./fields.js";
import { openEditor } from "./form_editor.js";
import { toast } from "./dialogs.js";

function labelRow([name]) {
  const remove = ({ target: { parentNode: row } }) => {
    row.parentNode.nextSibling.focus();
    row.remove();
  };
  return el(
    "div",
    { class: "removable" },
    text("", { "aria-label": "Label name", placeholder: "name" }),
    text("", { "aria-label": `Value of ${name || "the label"}`, placeholder: "value" }),
    button("Remove", remove, { class: "plain", "aria-label": `Remove ${name || "the label"}` }),
  );
}

export function labelsTab(node) {
  const element = el("div");
  const build = (_values, previewParts, buttons) => {
    const rows = rowList("labels", "Labels for placement constraints", "Add a label", labelRow);
    const form = el("form", { class: "labels" }, rows, previewParts, el("div", { class: "do" }, buttons));
    return { form, parts: [form] };
  };
  const onSaved = (_name, _changes, reload) => {
    toast(`Saved the labels of ${node.name}`);
    reload();
  };
  const options = { path: `node/${node.id}`, verb: "Save labels", build, onSaved, rechecksEffects: true };
  return { element, start: () => openEditor(element, options) };
}
