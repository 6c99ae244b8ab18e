// Form controls: radio groups, checkbox groups, and repeatable rows. form_editor.js gives them their values.

import { button, field, el } from "./dom.js";
import { me } from "./api.js";

export const text = (name, attributes = {}) =>
  el("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
export const number = (name, attributes = {}) => text(name, { type: "number", min: 1, max: 65535, ...attributes });
export const code = (name) => el("textarea", { name, class: "code", rows: 1, spellcheck: "false" });
export const defaultStack = () => me.stacks[0]?.replace(/\*.*/, "") ?? "";
// Shown only to users who are limited to certain stacks.
export const stackField = () =>
  me.stacks.length > 0 && field("Stack", text("stack", { value: defaultStack(), required: true }));

export const options = (pairs, chosen) =>
  pairs.map(([value, label]) => el("option", { value, selected: value === chosen }, label));
export const select = (name, pairs, attributes = {}) => el("select", { name, ...attributes }, options(pairs));
export const datalist = (id, values) =>
  el(
    "datalist",
    { id },
    [...new Set(values)].map((value) => el("option", { value })),
  );
export const fieldset = (legend, ...inside) => el("fieldset", {}, el("legend", {}, legend), ...inside);
export const showWhen = (name, value, ...inside) => el("div", { "data-when": `${name}=${value}` }, ...inside);

const choice = (attributes, label) => el("label", {}, el("input", attributes), el("span", {}, label));

export const radioGroup = (name, labels) =>
  el(
    "div",
    { class: "choice" },
    Object.entries(labels).map(([value, label]) => choice({ type: "radio", name, value }, label)),
  );

// Each checkbox is a field of its own. The form's values can have items that aren't listed for this user.
export function checkboxGroup(label, prefix, listed, values) {
  const used = Object.keys(values).filter((name) => name.startsWith(prefix));
  const names = [...new Set([...listed.map(({ name }) => prefix + name), ...used])];
  const boxes = names.map((name) => choice({ type: "checkbox", name }, name.slice(prefix.length)));
  const attributes = { class: "picks", role: "group", "aria-label": label };
  return boxes.length > 0 && el("div", attributes, el("b", {}, label), boxes);
}

// A list of repeatable rows, such as variables, volumes, or ports. `createRow` takes a row's cells. Each of the key
// columns identifies a row after another user has changed it.
export function rowList(name, label, addLabel, createRow, keyColumns = [0]) {
  const list = el("div", { class: "pairs", "data-rows": name, "data-keys": keyColumns });
  list.createRow = createRow;
  const add = () => list.appendChild(createRow([])).firstChild.focus();
  return el(
    "div",
    { role: "group", "aria-label": label },
    el("b", {}, label),
    list,
    button(addLabel, add, { class: "plain" }),
  );
}
