// Service form controls: radio groups, checkbox groups, and repeatable rows.

import { button, field, el } from "./dom.js";
import { me } from "./api.js";

const PROTOCOLS = ["tcp", "udp"].map((name) => [name, name.toUpperCase()]);

export const text = (name, attributes = {}) =>
  el("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
export const number = (name, attributes = {}) => text(name, { type: "number", min: 1, max: 65535, ...attributes });
// Shown only to users who are limited to certain stacks.
export const stackField = () =>
  me.stacks.length > 0 && field("Stack", text("stack", { value: me.stacks[0].replace(/\*.*/, ""), required: true }));

export const options = (pairs, chosen) =>
  pairs.map(([value, label]) => el("option", { value, selected: value === chosen }, label));
export const fieldset = (legend, ...inside) => el("fieldset", {}, el("legend", {}, legend), ...inside);
export const showWhen = (name, value, ...inside) => el("div", { "data-when": `${name}=${value}` }, ...inside);

export function radioGroup(name, chosen, pairs) {
  return el(
    "div",
    { class: "choice" },
    pairs.map(([value, label]) =>
      el("label", {}, el("input", { type: "radio", name, value, checked: value === chosen }), el("span", {}, label)),
    ),
  );
}

export function checkboxGroup(label, name, items, chosen) {
  return (
    items.length > 0 &&
    el(
      "div",
      { class: "picks", role: "group", "aria-label": label },
      el("b", {}, label),
      items.map((item) =>
        el(
          "label",
          {},
          el("input", { type: "checkbox", name, value: item.name, checked: chosen.includes(item.name) }),
          el("span", {}, item.name),
        ),
      ),
    )
  );
}

// A list of repeatable rows, such as variables, volumes, or ports.
export function pairs(label, addLabel, row, initial) {
  const list = el("div", { class: "pairs" }, initial.map(row));
  const add = () => {
    list.append(row());
    list.lastChild.querySelector("input, textarea").focus();
  };
  if (!initial.length) list.append(row());
  return el(
    "div",
    { role: "group", "aria-label": label },
    el("b", {}, label),
    list,
    button(addLabel, add, { class: "plain" }),
  );
}

export const readRows = (form, name) =>
  [...form.querySelectorAll(`.pairs > [data-of=${name}]`)].map((row) => [
    row,
    ...[...row.querySelectorAll("input, textarea")].map((input) => input.value),
  ]);

// A value can span several lines, as in a script or key. Unedited variables are preserved exactly.
export const variable = (line = "") => {
  const [, key, value] = /^([^=]*)=?([^]*)$/.exec(line),
    rows = value.split("\n").length;
  const row = el(
    "div",
    { "data-of": "variable" },
    text("", { "aria-label": "Variable name", placeholder: "NAME", value: key }),
    el("textarea", {
      "aria-label": `Value of ${key || "the variable"}`,
      placeholder: "value",
      rows: Math.min(6, rows),
      spellcheck: "false",
    }),
  );
  row.lastChild.value = value;
  row.line = line;
  row.shown = [row.firstChild.value, row.lastChild.value]; // inputs normalize line breaks
  return row;
};
export const variables = (form) =>
  readRows(form, "variable").flatMap(([row, key, value]) => {
    if (!key.trim()) return [];
    const [oldKey, oldValue] = row.shown;
    return key === oldKey && value === oldValue ? [row.line] : [`${key.trim()}=${value}`];
  });

export const mount = ({ Source: name = "", Target: path = "" } = {}) =>
  el(
    "div",
    { "data-of": "volume" },
    text("", { "aria-label": "Volume name", placeholder: "data", value: name, list: "volumes" }),
    text("", { "aria-label": "Mount path", placeholder: "/var/lib/data", value: path }),
  );
export const volumes = (form) =>
  readRows(form, "volume")
    .filter(([, name]) => name.trim())
    .map(([, name, path]) => ({ name: name.trim(), path: path.trim() || "/data" }));

// A row remembers its port, so that an edit keeps the port's name, mode, and options.
export const portRow = (old) => {
  const row = el(
    "div",
    { "data-of": "port", class: "removable" },
    number("", { "aria-label": "Published port", placeholder: "8080", value: old?.PublishedPort || "" }),
    number("", { "aria-label": "Target port", placeholder: "80", value: old?.TargetPort ?? "" }),
    el("select", { "aria-label": "Protocol" }, options(PROTOCOLS, old?.Protocol ?? "tcp")),
  );
  row.old = old;
  return row;
};
export const ports = (form) =>
  readRows(form, "port")
    .filter(([, outside, inside]) => outside || inside)
    .map(([row, published, inside]) => ({ published, inside, protocol: row.lastChild.value, old: row.old }));

export const targetRow = ({ name = "", value = "" } = {}) =>
  el(
    "div",
    { "data-of": "target" },
    text("", { "aria-label": "Target metric", placeholder: "requests", value: name, list: "targets" }),
    text("", { "aria-label": "Target per task", placeholder: "20", value }),
  );
export const targets = (form) =>
  readRows(form, "target")
    .map(([, name, value]) => ({ name: name.trim(), value: value.trim() }))
    .filter(({ name, value }) => name || value);
