// Streams the logs of a task, service, or stack. This is the only list in the dashboard that scrolls automatically.
// Lines are highlighted by content, not by stream, because many applications write all output to stderr.

import { button, el, withInlineCode } from "./dom.js";
import { events, hasRole } from "./api.js";
import { clock } from "./format.js";

const LINES_MAX = 1000;
const RETRY_MS = 2000;
const BAD = /(error|exception)\b|\b(fatal|critical|panic|traceback)\b/i,
  WARN = /warning\b|\bwarn\b/i;
const levelOf = (text) => (BAD.test(text) ? "bad" : WARN.test(text) ? "warn" : "");
const SCOPE = "This covers only the newest lines, which are loaded here. `swarmctl logs` has the older ones.";
const FOLLOW_MARGIN_PX = 24; // within this many pixels of the bottom, the view follows new lines

// `sources` holds the query parameters that select the logs. `describeLine` returns a line's label and node name.
export function logs(sources, describeLine) {
  if (!hasRole("viewer")) return { element: el("p", { class: "none" }, "Sign in to view logs."), stop: () => {} };
  const controller = new AbortController(),
    { signal } = controller;
  const box = el("div", { class: "log", role: "log", "aria-label": "Logs", "aria-live": "off", tabindex: 0 });
  const none = el("p", { class: "none" }, "No logs yet.");
  const isAtEnd = () => box.scrollTop + box.clientHeight >= box.scrollHeight - FOLLOW_MARGIN_PX;
  const toEnd = () => {
    box.scrollTop = box.scrollHeight;
  };
  const end = button("Newest", toEnd, { class: "newest", hidden: true });
  const search = el("input", {
    type: "search",
    placeholder: "Search logs",
    "aria-label": "Search logs",
    autocomplete: "off",
  });
  const problemsOnly = el("input", { type: "checkbox" });
  const scope = el("small", { hidden: true }, withInlineCode(SCOPE));
  const matches = (row) =>
    (!problemsOnly.checked || row.className) &&
    row.textContent.toLowerCase().includes(search.value.trim().toLowerCase());
  const applyFilter = () => {
    for (const row of box.children) row.hidden = row !== none && !matches(row);
    scope.hidden = !search.value.trim() && !problemsOnly.checked;
    toEnd();
  };
  search.oninput = problemsOnly.onchange = applyFilter;
  box.onscroll = () => {
    end.hidden = isAtEnd();
  };
  box.append(none);

  const add = (lines) => {
    const follows = isAtEnd();
    none.remove();
    for (const line of lines) {
      const [name, node] = describeLine(line);
      const row = el(
        "p",
        { class: levelOf(line.text), title: node },
        el("time", {}, clock(line.time)),
        el("b", {}, name),
        el("span", {}, line.text),
      );
      row.time = line.time;
      row.hidden = !matches(row);
      let before = box.lastChild; // nodes send lines independently, so insert in timestamp order
      while (before && before.time > row.time) before = before.previousSibling;
      if (before) before.after(row);
      else box.prepend(row);
    }
    while (box.childElementCount > LINES_MAX) box.firstChild.remove();
    if (follows) toEnd();
  };

  const read = async () => {
    const query = new URLSearchParams(sources);
    while (!signal.aborted) {
      let isFirst = true;
      try {
        for await (const lines of events(`/ui/logs?${query}`, signal)) {
          if (isFirst) box.replaceChildren(); // the server resends all lines after a reconnect
          isFirst = false;
          add(lines);
        }
      } catch (error) {
        // The cluster is unavailable.
        if (!signal.aborted) box.replaceChildren(el("p", { class: "none" }, error.message));
      }
      await new Promise((done) => {
        setTimeout(done, RETRY_MS);
      });
    }
  };
  read();
  const tools = el(
    "div",
    { class: "tools" },
    search,
    el("label", { class: "check" }, problemsOnly, "Errors and warnings only"),
  );
  return { element: el("div", { class: "logs" }, tools, scope, box, end), stop: () => controller.abort() };
}
