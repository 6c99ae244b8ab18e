// Components shared by the list pages: titles, groups, and rows that open a detail panel.

import { button, byId, commandWords, icon, el, statusIcon } from "./dom.js";
import { hasRole, me } from "./api.js";
import { bytes } from "./format.js";

export const requestRender = () => dispatchEvent(new Event("draw"));

// -- Toolbar: the filter (every term must match) and the New button

export const filterTerms = () => (byId("filter")?.value ?? "").toLowerCase().split(/\s+/).filter(Boolean);
export const matchesAll = (terms, ...texts) => terms.every((term) => texts.join(" ").toLowerCase().includes(term));
export const toolbar = () => [
  el("input", {
    type: "search",
    id: "filter",
    placeholder: "Filter",
    "aria-label": "Filter by name, node, image, or status",
    autocomplete: "off",
    "aria-keyshortcuts": "/",
    oninput: requestRender,
  }),
  hasRole("operator") && el("a", { class: "button first", id: "new", href: "#/new" }, icon("plus"), "New"),
];

// -- Tasks by service, grouped once per state update

let taskCache = {};
export function tasksOf(service, { tasks }) {
  if (taskCache.tasks !== tasks) taskCache = { tasks, byService: Map.groupBy(tasks, (task) => task.service) };
  return taskCache.byService.get(service.name) ?? [];
}

export function formatUsage(service, state) {
  const { cpus = null, memory } = state.use.services[service.id] ?? {};
  return cpus === null || !service.running ? "" : `${cpus.toFixed(2)} CPU · ${bytes(memory)}`;
}

// The usage of a node's whole host. It is undefined while the cluster has no leader, and for users who are limited to
// certain stacks.
export const hostUsage = (node, state) => state.use.hosts[node.id];

// A paused or drained node stays that way, so its icon doesn't show progress.
export const isNodeInactive = (node) => node.standing === "wait" && node.state === "ready";
export const nodeIcon = (node) => (isNodeInactive(node) ? statusIcon("done", "inactive") : statusIcon(node.standing));

// Strips the stack prefix, because the heading already shows the stack name.
export const shortName = ({ name, stack }) =>
  stack && name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name;

export const address = (kind, id, view = "") => `#/${kind}/${encodeURIComponent(id)}${view && `/${view}`}`;

// Names wrap only after "_", ".", and "-". The link covers the whole row; other links in the row are layered above it.
export function link(kind, id, name, attributes = {}) {
  const href = address(kind, id),
    isOpen = location.hash === href || location.hash.startsWith(`${href}/`);
  const parts = name.split(/(?<=[_.-])/).flatMap((part) => [part, el("wbr")]);
  return el("a", { class: "name", id: `${kind}-${id}`, href, "aria-current": isOpen && "true", ...attributes }, parts);
}

export function title(status, text, subtitle, ...tools) {
  return el(
    "div",
    { class: "title" },
    el("h1", { class: status }, status && statusIcon(status, ""), el("span", {}, text)),
    el("div", { class: "tools" }, ...tools),
    subtitle && el("p", {}, subtitle),
  );
}

export const group = (name, more, ...rows) =>
  el(
    "section",
    { class: "group" },
    el("div", { class: "heading" }, el("h2", {}, name), more && el("span", { class: "more" }, more)),
    el("ul", {}, rows),
  );

// Shows one bar per task, or only the count for ten or more tasks.
export function count({ running, desired, standing: status, scaling, canary }) {
  const bar = (at) => el("i", { class: at < running ? "good" : status });
  const bars =
    desired > 1 &&
    desired < 10 &&
    el(
      "span",
      { class: "bars", "aria-hidden": "true" },
      Array.from({ length: desired }, (_, at) => bar(at)),
    );
  const tags = [
    scaling && (scaling.pinned ? "pinned" : `auto ${scaling.min}..${scaling.max}`),
    canary && `+${canary.running} canary`,
  ].filter(Boolean);
  return el(
    "span",
    { class: `count ${running < desired ? status : ""}` },
    scaling?.asleep ? "asleep" : `${running} of ${desired}`,
    tags.length ? tags.map((text) => el("span", { class: "tag" }, text)) : bars,
  );
}

// -- Service endpoints: a host name (with a lock icon for HTTPS), or a published port

const CERTIFICATE_LABELS = {
  good: "certificate is valid",
  warn: "certificate needs attention",
  wait: "certificate is pending",
};

// Returns the host for a port without a host name. This page's own host is a node's, unless it is the user's computer.
// With HTTPS, the page's host name has HSTS, so the browser would refuse plain HTTP on each of its ports.
function chooseHost({ host, is_on_every_node: isOnEveryNode }) {
  const { hostname, protocol } = location,
    isLoopback = /^(localhost|127\.[\d.]+|\[::1\])$/.test(hostname),
    hasHsts = protocol === "https:" && !/^([\d.]+|\[.*\])$/.test(hostname);
  if (isOnEveryNode && !isLoopback && !hasHsts) return hostname;
  const chosen = (isOnEveryNode && me.public_host) || host;
  return chosen.includes(":") ? `[${chosen}]` : chosen;
}

function website(address, published, nodeHost, certificate) {
  const [, scheme, host, path] = /^(https?):\/\/([^/]*)(.*)$/.exec(address),
    defaultPort = { http: 80, https: 443 }[scheme];
  const port = defaultPort === published ? "" : `:${published}`;
  const href = `${scheme}://${host || nodeHost}${port}${path}`;
  const text = host ? `${host}${port}${path === "/" ? "" : path}` : `port ${published}`;
  const tlsStatus = scheme === "https" ? (certificate?.standing ?? "good") : "";
  const label = tlsStatus && `${text}, ${CERTIFICATE_LABELS[tlsStatus]}`;
  return el(
    "a",
    { class: `site ${tlsStatus}`, href, target: "_blank", rel: "noreferrer", "aria-label": label },
    tlsStatus && icon("lock"),
    text,
  );
}

// Users who are limited to certain stacks can't see the secret that holds a cluster-managed certificate, so for them a
// missing secret doesn't mean that the certificate is pending.
export function certificateOf({ certificate }, { certificates }) {
  const found = certificates[certificate];
  return me.stacks.length && found?.standing === "wait" ? undefined : found;
}

export function endpoints(item, state) {
  const { ports, websites, links } = item;
  return ports
    .filter(([published]) => published)
    .flatMap(([published, , protocol]) => {
      const text = `port ${published}${protocol === "tcp" ? "" : `/${protocol}`}`;
      const address = websites[published] ?? "http:///",
        host = links[published] ? chooseHost(links[published]) : "";
      const hasHost = !address.includes(":///") || (host && !host.includes("*"));
      if (protocol !== "tcp" || !hasHost) return [el("span", { class: "site" }, text), " "];
      return [website(address, published, host, certificateOf(item, state)), " "];
    });
}

// A usage bar with a marker at the reserved amount.
export function meter(label, share, text, reserved = 0, screenReaderText = "") {
  const bar = el(
    "span",
    { class: `meter ${share > 0.85 ? "warn" : ""}`, "aria-hidden": "true" },
    el("i"),
    reserved > 0 && el("b"),
  );
  bar.firstChild.style.width = `${Math.min(1, share) * 100}%`;
  if (reserved > 0) bar.lastChild.style.left = `${Math.min(1, reserved) * 100}%`;
  return el(
    "div",
    { class: "measure" },
    el("span", {}, label),
    bar,
    el("span", {}, screenReaderText && el("span", { class: "sr-only" }, `${screenReaderText} `), text),
  );
}

// An overflow menu, which protects rarely used and destructive actions from accidental taps.
export function menu(label, ...items) {
  const id = `menu-${label.replace(/\s/g, "")}`;
  const position = (event) => {
    if (event.newState !== "open") return;
    const list = event.target,
      { bottom, right } = list.previousElementSibling.getBoundingClientRect();
    list.style.top = `${bottom + 4}px`;
    list.style.left = `${Math.max(8, right - list.offsetWidth)}px`;
  };
  const close = (event) => event.target.closest("button") && event.target.closest("[popover]").hidePopover();
  return [
    el(
      "button",
      { type: "button", class: "plain", "aria-label": label, popovertarget: id, id: `open-${id}` },
      icon("more"),
    ),
    el("div", { class: "menu", id, popover: "auto", onclick: close, ontoggle: position }, items),
  ];
}

export const copyBox = (text) =>
  el(
    "div",
    { class: "copy" },
    el("code", { class: "word" }, commandWords(text)),
    button("Copy", async (event) => {
      const { target } = event;
      await navigator.clipboard?.writeText(text).catch(() => {});
      target.textContent = "Copied";
    }),
  );
