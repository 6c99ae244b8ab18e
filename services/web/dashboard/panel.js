// The detail panel, shown next to the list, or full screen on a phone. Live tabs are rendered again on each state
// update; logs and terminals are built once.

import { byId, icon, el, statusIcon, patch } from "./dom.js";
import { config, secret } from "./payloads.js";
import { volume } from "./storage.js";
import { clearCache } from "./query_cache.js";
import { address } from "./lists.js";
import { node, stack, task } from "./detail_views.js";
import { service } from "./service.js";
import { extendTable } from "./extensions.js";

const kinds = () => extendTable("panel", { config, node, secret, service, stack, task, volume });
let currentView = "",
  stop = () => {},
  returnFocusId = null;

export const isKind = (kind) => Object.hasOwn(kinds(), kind);
export function parentPageOf([kind, id], state) {
  const item = kinds()[kind].find(state, id);
  return item ? kinds()[kind].parentPage(item) : "";
}

export function close() {
  if (!currentView) return;
  stop();
  [currentView, stop] = ["", () => {}];
  byId("panel").hidden = true;
  byId("panel").replaceChildren();
  (byId(returnFocusId) ?? byId("main")).focus({ preventScroll: true });
}

// Discards cached data when the signed-in user changes.
export function reset() {
  clearCache();
  stop();
  [currentView, stop] = ["", () => {}];
}

// Prefixes element IDs so that they don't collide with those in the list.
function prefixIds(nodes) {
  const previous = el("div", {}, ...nodes);
  for (const entry of previous.querySelectorAll("[id]")) entry.id = `panel-${entry.id}`;
  return [...previous.childNodes];
}

function closeButton(home) {
  return el("a", { class: "plain", id: "close", href: `#/${home}`, "aria-label": "Close" }, icon("close"));
}

function mount(at) {
  stop();
  [currentView, stop] = [at, () => {}];
  byId("panel").replaceChildren(el("div", { id: "thing" }), el("div", { class: "body", id: "body" }));
  byId("panel").hidden = false;
}

// Handles an object that isn't in the state. A new object arrives with the next update. If the object was removed, its
// logs stay visible.
function showMissing(at, isLive) {
  const [awaited, gone] = [`${at} awaited`, `${at} gone`];
  if (currentView === at) {
    currentView = gone;
    if (isLive) byId("body").replaceChildren();
  } else if (currentView !== awaited && currentView !== gone) mount(awaited);
  const heading = currentView === gone ? "Removed" : "Not found yet";
  patch(
    byId("thing"),
    el("div", { class: "head" }, el("h2", { id: "panel-title", tabindex: -1 }, heading), closeButton("")),
  );
}

export function open([kind, id, view = ""], state, previous) {
  const definition = kinds()[kind],
    item = definition.find(state, id),
    at = [kind, id, view].join("/");
  const isNew = currentView !== at,
    isSame = currentView.startsWith(`${kind}/${id}/`);
  if (!currentView) returnFocusId = previous;
  if (!item) {
    showMissing(at, Boolean(definition.liveViews?.[view]));
    return;
  }
  if (isNew) mount(at);
  const parentLink = definition.parentLink?.(item, state),
    name = definition.name?.(item) ?? item.name,
    [status, text] = definition.status(item, state);
  const views = Object.entries(definition.views(item)),
    actions = [definition.actions(item, state)].flat(9).filter(Boolean);
  patch(
    byId("thing"),
    el(
      "div",
      { class: "head" },
      el(
        "div",
        {},
        parentLink && el("a", { class: "above", href: address(parentLink[0], parentLink[1]) }, parentLink[2]),
        el("h2", { id: "panel-title", tabindex: -1 }, name),
      ),
      closeButton(definition.parentPage(item)),
    ),
    el("p", { class: `status ${status}` }, status && statusIcon(status), el("span", {}, text)),
    actions.length > 0 && el("div", { class: "do" }, actions),
    views.length > 1 &&
      el(
        "nav",
        { class: "views", "aria-label": `Tabs for ${name}` },
        views.map(([key, label]) =>
          el("a", { id: `view-${key}`, href: address(kind, id, key), "aria-current": key === view && "page" }, label),
        ),
      ),
  );
  const live = definition.liveViews?.[view];
  if (live) patch(byId("body"), prefixIds(live(item, state)));
  else if (isNew) {
    const built = definition.staticViews[view]?.(item, state) ?? {
      element: el("p", { class: "none" }, "This tab doesn't exist."),
    };
    byId("body").append(built.element);
    stop = built.stop ?? stop;
    built.start?.();
  }
  if (!isNew) return;
  byId("panel").scrollTop = 0;
  if (!byId("body").contains(document.activeElement))
    byId(isSame ? `view-${view}` : "panel-title")?.focus({ preventScroll: true });
}
