// Create and edit pages: a form on the left and a preview of the changes on the right.

import { field, el } from "./dom.js";
import { stackField } from "./fields.js";
import { title } from "./lists.js";
import { runAction } from "./dialogs.js";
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

const toBase64 = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));
const PAYLOAD_LABELS = {
  secret: ["Value", "Tasks read the secret from /run/secrets/NAME. You can't view the value here after you save it."],
  config: ["Content", "Tasks read the config as a file. Previous versions are retained."],
};

function payload(_existing, _state, kind) {
  const [label, hint] = PAYLOAD_LABELS[kind];
  const name = el("input", {
    id: "payload-name",
    autocomplete: "off",
    required: true,
    placeholder: kind === "secret" ? "db-password" : "nginx.conf",
  });
  const value = el("textarea", {
    id: "payload-value",
    rows: kind === "secret" ? 3 : 14,
    spellcheck: "false",
    autocomplete: "off",
    class: "code",
    required: true,
  });
  const form = el(
    "form",
    { class: "ask" },
    field("Name", name),
    stackField(),
    field(label, value, hint),
    el("div", { class: "do" }, el("button", { class: "first" }, `Create ${kind}`)),
  );
  form.onsubmit = async (event) => {
    event.preventDefault();
    const spec = { ...scopedName(name.value.trim(), form.elements.stack?.value), Data: toBase64(value.value) };
    if (await runAction(() => request("POST", `/${kind}s/create`, spec), `Created ${spec.Name}`))
      location.hash = "#/secrets";
  };
  return form;
}
