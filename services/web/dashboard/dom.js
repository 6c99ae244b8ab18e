// DOM helpers. Data from the cluster is only ever inserted as text, never as HTML.

export const byId = (id) => document.getElementById(id);
const isRenderable = (child) => child !== undefined && child !== null && child !== false && child !== "";

function setAttributes(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  return element;
}

export function el(tag, attributes = {}, ...children) {
  const element = setAttributes(document.createElement(tag), attributes);
  element.append(...children.flat(9).filter(isRenderable));
  return element;
}

// A form field. The hint is the input's accessible description, not part of its accessible name.
let hints = 0;
export function field(label, input, hint) {
  if (!hint) return el("label", {}, label, input);
  const id = `hint-${(hints += 1)}`;
  input.setAttribute("aria-describedby", id);
  return el("div", { class: "field" }, el("label", {}, label, input), el("small", { id }, hint));
}

export const button = (text, onClick, attributes = {}) =>
  el("button", { type: "button", onclick: onClick, ...attributes }, text);

// Browsers wrap lines after a hyphen, which would split a flag such as --force, so each argument is its own box.
export const commandWords = (text) => text.split(/(\s+)/).map((part, at) => (at % 2 ? part : el("span", {}, part)));

// Renders text between backticks as inline code.
export const withInlineCode = (text) =>
  text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? el("code", { class: "word" }, commandWords(part)) : part));

// -- DOM patching. Unchanged elements are reused, which preserves focus, selection, and typed input.

const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "ontoggle"];

const PRESERVED_ATTRIBUTES = new Set(["style", "open"]); // preserves menu positions and expanded sections

function patchAttributes(old, updated) {
  for (const { name } of [...old.attributes])
    if (!PRESERVED_ATTRIBUTES.has(name) && !updated.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of updated.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style")
      old.style.cssText = value; // the Content Security Policy blocks style attributes
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) if (old[name] !== updated[name]) old[name] = updated[name];
}

function patchChildren(parent, updated) {
  const existingById = new Map([...parent.children].filter((entry) => entry.id).map((entry) => [entry.id, entry]));
  let at = parent.firstChild;
  for (const node of updated) {
    let match = node.id ? existingById.get(node.id) : at;
    if (match && (match.nodeName !== node.nodeName || (match.id ?? "") !== (node.id ?? ""))) match = null;
    if (!match) {
      parent.insertBefore(node, at);
      continue;
    }
    if (match === at) at = at.nextSibling;
    else parent.insertBefore(match, at);
    if (match.nodeType === Node.TEXT_NODE) {
      if (match.data !== node.data) match.data = node.data;
    } else {
      patchAttributes(match, node);
      patchChildren(match, [...node.childNodes]);
    }
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

export const patch = (container, ...children) => patchChildren(container, [...el("div", {}, ...children).childNodes]);

// -- Icons

const SVG = "http://www.w3.org/2000/svg";
export function svg(tag, attributes, ...children) {
  const element = setAttributes(document.createElementNS(SVG, tag), attributes);
  element.append(...children);
  return element;
}

const ICON_PATHS = {
  now: "M3 5h14M3 10h14M3 15h8",
  jobs: "M10 2.5a7.5 7.5 0 1 0 0 15a7.5 7.5 0 0 0 0-15M10 6v4l3 2",
  data: "M3.5 5c0-3 13-3 13 0v10c0 3-13 3-13 0zM3.5 5c0 3 13 3 13 0M3.5 10c0 3 13 3 13 0",
  table: "M3 4h14v12H3zM3 8h14M3 12h14M8 8v8",
  nodes: "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.01M6 14h.01",
  people: "M10 3a3.4 3.4 0 1 0 0 6.8A3.4 3.4 0 0 0 10 3M3.5 17c.5-6 12.5-6 13 0",
  plus: "M10 4v12M4 10h12",
  close: "M5 5l10 10M15 5L5 15",
  lock: "M5 9h10v7.5H5zM7 9V6.5a3 3 0 0 1 6 0V9",
  bell: "M3.5 14.5h13L15 12V8A5 5 0 0 0 5 8v4zM8.5 17.5h3",
  go: "M8 5l5 5l-5 5",
  more: "M4.5 10h.01M10 10h.01M15.5 10h.01",
};
export const icon = (name) =>
  svg("svg", { class: "icon", viewBox: "0 0 20 20", "aria-hidden": "true" }, svg("path", { d: ICON_PATHS[name] }));

// Status icons differ in shape as well as color.
const STATUS_ICONS = {
  bad: ["failing", "M6.5 6.5l7 7M13.5 6.5l-7 7"],
  warn: ["needs attention", "M10 5.5v5.5M10 14.2v.1"],
  wait: ["in progress", "M10 2.5a7.5 7.5 0 0 1 7.5 7.5"],
  good: ["healthy", "M6 10.3l2.8 2.8l5.2-5.8"],
  done: ["finished", ""],
};
export function statusIcon(status, label = STATUS_ICONS[status][0]) {
  const attributes = label ? { role: "img", "aria-label": label } : { "aria-hidden": "true" };
  return svg(
    "svg",
    { class: `mark ${status}`, viewBox: "0 0 20 20", ...attributes },
    svg("circle", { cx: 10, cy: 10, r: 7.5 }),
    svg("path", { d: STATUS_ICONS[status][1] }),
  );
}
