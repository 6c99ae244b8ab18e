// Detail panels for secrets and configs. A new version replaces the old one through a rolling update of each service.
// A change names the version that it is based on, and the leader rejects it if that is no longer the current one.

import { button, byId, el, withInlineCode } from "./dom.js";
import { cachedQuery } from "./query_cache.js";
import { propertyList } from "./components.js";
import { confirm, submitHandler } from "./dialogs.js";
import { discardDraft, loadDraft, saveDraft } from "./drafts.js";
import { requestRender } from "./lists.js";
import { canEdit, request } from "./api.js";
import { ago } from "./format.js";

const rolloutHint = (item) => {
  if (!item.used_by.length) return "Not used by any service yet.";
  return `Saving starts a rolling update of ${item.used_by.join(" and ")}. A failed update is rolled back.`;
};

export const dataField = (attributes, text) =>
  el(
    "textarea",
    { name: "data", spellcheck: "false", autocomplete: "off", class: "code", required: true, ...attributes },
    text,
  );

const rotationForm = (item, rotate, input, ...actions) =>
  el(
    "form",
    { onsubmit: submitHandler((_, form) => rotate(form.elements.data.value), `Saved a new version of ${item.name}`) },
    input,
    el("p", { class: "faint" }, rolloutHint(item)),
    el("div", { class: "do" }, actions),
  );

const secretForm = (item) =>
  canEdit(item) &&
  rotationForm(
    item,
    (data) => request("POST", `/ui/secret/${item.id}`, { data }),
    el("label", {}, "New value", dataField({ rows: 3, placeholder: "The current value can't be displayed." })),
    el("button", { class: "first" }, "Replace"),
  );

// Returns a config's text with line feeds, as a text area has it, and a function that restores its own line ends.
// If that wouldn't give the same bytes, as for a binary file, the function is null.
function decodeConfig(base64) {
  const stored = atob(base64),
    bytes = Uint8Array.from(stored, (char) => char.charCodeAt(0));
  const original = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes),
    text = original.replace(/\r\n?/g, "\n");
  const restore = (edited) => (original.includes("\r\n") ? edited.replaceAll("\n", "\r\n") : edited);
  const isExact = !text.includes("\0") && String(new TextEncoder().encode(restore(text))) === String(bytes);
  return { text, restore: isExact ? restore : null };
}

function configForm(item) {
  const read = async () => decodeConfig((await request("GET", `/configs/${item.id}`)).Spec.Data ?? "");
  const { text, restore, loadError } = cachedQuery(`config ${item.id}`, "", read) ?? {};
  if (text === undefined) return el("p", { class: "none" }, loadError);
  if (!canEdit(item)) return el("pre", {}, text);
  if (!restore) {
    const advice = `This file is binary, or has mixed line ends. Replace it with \`swarmctl config rotate ${item.name} FILE\`.`;
    return [el("p", { class: "faint" }, withInlineCode(advice)), el("pre", {}, text)];
  }
  const key = `config ${item.name}`,
    draft = loadDraft(key),
    base = draft?.base ?? item.id;
  const setDraft = (value) => {
    if (value) saveDraft(key, value);
    else discardDraft(key);
    requestRender();
  };
  const rotate = async (edited) => {
    await request("POST", `/ui/config/${base}`, { data: restore(edited) });
    setDraft(null);
  };
  const discard = () => {
    setDraft(null);
    byId("panel").querySelector("form").reset();
  };
  // A text area keeps typed text, so each version needs its own.
  const oninput = ({ target }) => setDraft({ base, text: target.value });
  return [
    rotationForm(
      item,
      rotate,
      el("label", {}, "Content", dataField({ id: `data-${base}`, rows: 14, oninput }, draft?.text ?? text)),
      el("button", { class: "first", disabled: base !== item.id }, "Save as a new version"),
      draft && button("Discard my changes", discard),
    ),
    base !== item.id &&
      el(
        "section",
        { class: "reasons warn", role: "alert" },
        el("p", {}, `Version ${item.version} was saved while you edited. Copy what you need from it to your text.`),
        el("pre", {}, text),
        button("Continue with my text", () => setDraft({ ...draft, base: item.id })),
      ),
  ];
}

const payload = (plural, form) => ({
  find: (state, name) => state[plural].find((entry) => entry.name === name), // each version has its own ID
  parentPage: () => "secrets",
  status: (item, { now }) => [
    "",
    `Version ${item.version}${item.updated ? `, created ${ago(now - item.updated)}` : ""}`,
  ],
  actions: (item) =>
    canEdit(item) &&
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

export const secret = payload("secrets", secretForm);
export const config = payload("configs", configForm);
