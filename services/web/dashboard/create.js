// Create and edit pages: a form on the left and a preview of the changes on the right.

import { field, el } from "./dom.js";
import { stackField, text } from "./fields.js";
import { title } from "./lists.js";
import { submitHandler, toast } from "./dialogs.js";
import { discardDraft, loadDraft, saveDraft } from "./drafts.js";
import { dataField } from "./payloads.js";
import { serviceForm } from "./service_form.js";
import { request, hasRole, scopedName } from "./api.js";
import { extendTable } from "./extensions.js";

const forms = () =>
  extendTable("createForm", {
    "": { label: "Service", build: serviceForm },
    secret: { label: "Secret", build: payload },
    config: { label: "Config", build: payload },
  });
const views = (current) =>
  el(
    "nav",
    { class: "views", "aria-label": "Object type" },
    Object.entries(forms()).map(([key, { label }]) =>
      el("a", { href: `#/new${key && `/${key}`}`, "aria-current": key === current && "page" }, label),
    ),
  );

export function create([kind = "", ...route], state) {
  if (!hasRole("operator")) return el("div", {}, title("", "New", "Sign in to create and update services."));
  const { find, build = serviceForm } = forms()[kind] ?? {};
  const existing = kind === "service" ? state.services.find(({ id }) => id === route[0]) : find?.(state, ...route);
  return el(
    "div",
    { class: "create" },
    title("", existing ? `Edit ${existing.name}` : "New", ""),
    !existing && views(kind),
    build(existing, state, kind),
  );
}

// -- Secrets and configs

const toBase64 = (value) =>
  btoa(Array.from(new TextEncoder().encode(value), (byte) => String.fromCharCode(byte)).join(""));
const PAYLOAD_LABELS = {
  secret: ["Value", "Tasks read the secret from /run/secrets/NAME. You can't view the value here after you save it."],
  config: ["Content", "Tasks read the config as a file. Previous versions are retained."],
};

function payload(_existing, _state, kind) {
  const [label, hint] = PAYLOAD_LABELS[kind],
    key = `new ${kind}`,
    draft = loadDraft(key) ?? {};
  const placeholder = kind === "secret" ? "db-password" : "nginx.conf";
  const name = text("name", { required: true, placeholder, value: draft.name }),
    data = dataField({ rows: kind === "secret" ? 3 : 14 }, draft.data);
  const onsubmit = submitHandler(async ({ stack }) => {
    const spec = { ...scopedName(name.value.trim(), stack), Data: toBase64(data.value) };
    await request("POST", `/${kind}s/create`, spec);
    discardDraft(key);
    toast(`Created ${spec.Name}`);
    location.hash = "#/secrets";
  });
  // The browser can write a draft to its disk, so that never has a secret's value.
  const oninput = () => saveDraft(key, { name: name.value, data: kind === "secret" ? "" : data.value });
  return el(
    "form",
    { class: "ask", onsubmit, oninput },
    field("Name", name),
    stackField(),
    field(label, data, hint),
    el("div", { class: "do" }, el("button", { class: "first" }, `Create ${kind}`)),
  );
}
