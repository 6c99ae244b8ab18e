// The Alerts page.

import { button, field, el } from "./dom.js";
import { liveQuery } from "./query_cache.js";
import { group, title } from "./lists.js";
import { runAction, confirm, submitHandler, toast } from "./dialogs.js";
import { request, hasRole, me } from "./api.js";
import { pluralize, formatDuration } from "./format.js";
import { extend } from "./extensions.js";

function alertRow(alert) {
  const path = `/ui/alerts/${encodeURIComponent(alert.name)}`;
  const test = async () => {
    toast("Sending a test…");
    await runAction(() => request("POST", `${path}/test`), `Sent a test notification to ${alert.name}`);
  };
  const confirmRemoval = () =>
    confirm(
      `Remove alert ${alert.name}?`,
      `This stops ${alert.format === "heartbeat" ? "heartbeats" : "notifications"} to ${alert.to}.`,
      "Remove",
      () => request("DELETE", path),
      `Removed alert ${alert.name}`,
    );
  const timing = alert.format === "heartbeat" ? "a heartbeat every minute" : `after ${formatDuration(alert.wait)}`;
  const statusInfo = alert.problem
    ? el("span", { class: "bad" }, `delivery failed: ${alert.problem}`)
    : el("span", { class: "faint" }, `${alert.to}, ${timing}`);
  return el(
    "li",
    { class: "row plainly" },
    el("b", { class: "name" }, alert.name),
    statusInfo,
    el(
      "span",
      { class: "both-acts" },
      button("Test", test, { "aria-label": `Send a test to ${alert.name}` }),
      button("Remove…", confirmRemoval, { "aria-label": `Remove alert ${alert.name}` }),
    ),
  );
}

const createAlert = submitHandler(async ({ name, to, wait }) => {
  toast("Sending a test…");
  const address = to.includes("@") && !to.includes(":") ? `mailto:${to.trim()}` : to.trim();
  const timing = wait === "heartbeat" ? { heartbeat: true } : { wait: Number(wait) };
  const reply = await request("POST", "/ui/alerts", { name, to: address, ...timing });
  const hint = reply.suggests_heartbeat ? '. For a monitor, recreate the alert with "Never: send heartbeats"' : "";
  toast(`Sent a test notification to ${name}${hint}`);
});

const alertForm = () =>
  el(
    "form",
    { class: "inline", id: "new-alert", "aria-label": "Add an alert", onsubmit: createAlert },
    field("Name", el("input", { name: "name", autocomplete: "off", required: true, placeholder: "ops" })),
    field(
      "Address",
      el("input", { name: "to", autocomplete: "off", required: true, placeholder: "email address or HTTPS URL" }),
    ),
    field(
      "Notify when an issue lasts",
      el(
        "select",
        { name: "wait" },
        [1, 5, 15, 60].map((minutes) => el("option", { value: minutes * 60 }, pluralize(minutes, "minute"))),
        el("option", { value: "heartbeat" }, "Never: send heartbeats to a monitor"),
      ),
    ),
    el("button", { class: "first" }, "Add and send a test"),
  );

function alertsPage() {
  if (!hasRole("admin"))
    return [title("", "Alerts", me.role ? "Only admins can manage alerts." : "Sign in to view alerts.")];
  const result = liveQuery("/ui/alerts");
  if (!result) return [title("", "Alerts")];
  const none = el("li", { class: "none" }, "No alerts yet. Add an email address or the webhook URL of a chat channel.");
  const rows = result.loadError
    ? [el("li", { class: "none" }, result.loadError)]
    : result.length
      ? result.map(alertRow)
      : [none];
  const subtitle = "An alert sends a notification when an issue lasts, and again when the issue is resolved.";
  return [title("", "Alerts", subtitle), group("Receivers", "", ...rows), alertForm()];
}

extend({ page: { key: "alerts", after: "nodes", icon: "bell", label: "Alerts", render: alertsPage } });
