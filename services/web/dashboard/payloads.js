// Detail panels for secrets and configs. Secret values are never shown.

import { button, el } from "./dom.js";
import { cachedQuery } from "./query_cache.js";
import { propertyList } from "./components.js";
import { runAction, confirm } from "./dialogs.js";
import { request, hasRole } from "./api.js";
import { ago } from "./format.js";

// -- Secrets and configs. A new version replaces the old one through a rolling update of each service.

const rolloutHint = (item) => {
  if (!item.used_by.length) return "Not used by any service yet.";
  return `Saving starts a rolling update of ${item.used_by.join(" and ")}. A failed update is rolled back.`;
};

function payloadForm(kind, item, label, hint, value, verb) {
  const submit = (event) => {
    event.preventDefault();
    const {
      elements: { data },
    } = event.target;
    runAction(async () => {
      await request("POST", `/ui/${kind}/${item.id}`, { data: data.value });
      if (kind === "secret") data.value = "";
    }, `Saved a new version of ${item.name}`);
  };
  const text = {
    name: "data",
    rows: kind === "secret" ? 3 : 14,
    spellcheck: "false",
    autocomplete: "off",
    class: "code",
    required: true,
  };
  return el(
    "form",
    { onsubmit: submit },
    el("label", {}, label, el("textarea", text, value)),
    el("p", { class: "faint" }, `${hint}${rolloutHint(item)}`),
    el("button", { class: "first" }, verb),
  );
}

const fromBase64 = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
function configForm(item) {
  const result = cachedQuery(`config ${item.name}`, item.version, () => request("GET", `/configs/${item.id}`));
  if (!result) return "";
  if (result.loadError) return el("p", { class: "none" }, result.loadError);
  const text = new TextDecoder().decode(fromBase64(result.Spec.Data ?? ""));
  return hasRole("operator")
    ? payloadForm("config", item, "Content", "", text, "Save as a new version")
    : el("pre", {}, text);
}

const payload = (plural, form) => ({
  find: (state, name) => state[plural].find((entry) => entry.name === name), // each version has its own ID
  parentPage: () => "secrets",
  status: (item, { now }) => [
    "",
    `Version ${item.version}${item.updated ? `, created ${ago(now - item.updated)}` : ""}`,
  ],
  actions: (item) =>
    hasRole("operator") &&
    !item.used_by.length &&
    button("Remove…", () =>
      confirm(
        `Remove ${item.name}?`,
        "It isn't used by any service. You can't undo this action.",
        "Remove",
        () => request("DELETE", `/${plural}/${item.id}`),
        `Removed ${item.name}`,
      ),
    ),
  views: () => ({ "": plural }),
  liveViews: {
    "": (item) => [propertyList(["Used by", item.used_by.length ? item.used_by : "no service"]), form(item)],
  },
});

const secretForm = (item) =>
  hasRole("operator") &&
  payloadForm("secret", item, "New value", "The current value can't be displayed. ", "", "Replace");
export const secret = payload("secrets", secretForm);
export const config = payload("configs", configForm);
