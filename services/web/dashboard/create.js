// Create and edit pages: a form on the left and a preview of the changes on the right.

import { button, field, el, withInlineCode } from "./dom.js";
import { stackField } from "./fields.js";
import { title } from "./lists.js";
import { runAction, toast } from "./dialogs.js";
import { loadDeployedFile } from "./releases.js";
import { checkbox, imageChanges, listConfirmations, notes } from "./stack_preview.js";
import { serviceForm } from "./service_form.js";
import { request, hasRole, scopedName, stack } from "./api.js";

const VIEWS = [
  ["", "Service"],
  ["stack", "Stack"],
  ["secret", "Secret"],
  ["config", "Config"],
];
const views = (current) =>
  el(
    "nav",
    { class: "views", "aria-label": "Object type" },
    VIEWS.map(([key, text]) =>
      el("a", { href: `#/new${key && `/${key}`}`, "aria-current": key === current && "page" }, text),
    ),
  );

export function create([kind = "", targetId = "", release = ""], state) {
  if (!hasRole("operator")) return el("div", {}, title("", "New", "Sign in to create and update services."));
  const existing =
    kind === "service"
      ? state.services.find((entry) => entry.id === targetId)
      : kind === "stack" && targetId
        ? { name: targetId, release }
        : null;
  const buildForm = { secret: payload, config: payload, stack: stackFile }[kind] ?? serviceForm;
  return el(
    "div",
    { class: "create" },
    title("", existing ? `Edit ${existing.name}` : "New", ""),
    !existing && views(kind),
    buildForm(existing, state, kind),
  );
}

// -- Stack file. The changes are previewed first, and only the previewed file can be deployed.

const EXAMPLES = {
  "Website with database": [
    "blog",
    `services:
  web:
    image: ghost:5
    ports:
      - target: 2368
        published: 443
        x-ingress: {host: blog.example.org, tls: auto}
    environment:
      url: https://blog.example.org
      database__client: mysql
      database__connection__host: db
      database__connection__user: root
      database__connection__password: change-me
      database__connection__database: ghost
    depends_on: [db]
  db:
    image: mysql:8.4
    environment:
      MYSQL_ROOT_PASSWORD: change-me
    volumes: ["data:/var/lib/mysql"]
volumes:
  data:
`,
  ],
  "Nightly job": [
    "report",
    `services:
  nightly:
    image: alpine:3
    command: ["echo", "daily report"]
    deploy:
      mode: replicated-job
      x-schedule: {cron: "30 2 * * *", time_zone: UTC}
`,
  ],
  "Native process": [
    "files",
    `services:
  files:
    x-driver: process
    command: ["python3", "-m", "http.server", "{{.Task.Port}}"]
    ports: ["8080:80"]
`,
  ],
};

// Returns the number of the stack's latest release, if the editor shows a recorded file.
async function openDeployedFile({ name, release }, editor, origin) {
  editor.readOnly = true;
  const failed = (error) => ({ note: `The deployed file could not be loaded: ${error.message}` });
  const { file = "", note, warnings = [], follows } = await loadDeployedFile(name, release).catch(failed);
  editor.readOnly = false;
  if (editor.value) return undefined; // the user has uploaded a file in the meantime
  editor.value = file;
  origin.replaceChildren(
    el("p", { class: "faint" }, note),
    ...warnings.map((text) => el("p", { class: "warn" }, withInlineCode(text))),
  );
  return follows;
}

// Returns the elements of a preview. The button is enabled once every confirmation is checked.
function previewBody(preview, isExisting, deployButton) {
  const texts = isExisting || preview.follows ? listConfirmations(preview) : [],
    inputs = texts.map(() => el("input", { type: "checkbox" }));
  const update = () => {
    deployButton.disabled = inputs.some((input) => !input.checked);
  };
  update();
  return el(
    "div",
    { class: "effects", onchange: update },
    imageChanges(preview),
    notes(preview.notes),
    el("pre", {}, preview.lines.join("\n")),
    texts.map((text, at) => checkbox(inputs[at], text)),
  );
}

function stackFile(existing) {
  const name = el("input", {
    value: existing?.name,
    placeholder: "site",
    id: "stack-name",
    autocomplete: "off",
    readonly: Boolean(existing),
  });
  const text = {
    id: "file",
    rows: 22,
    spellcheck: "false",
    class: "code",
    placeholder: "services:\n  web:\n    image: nginx",
  };
  const editor = el("textarea", text),
    prune = el("input", { type: "checkbox", id: "prune" }),
    dropSettings = el("input", { type: "checkbox", id: "drop-settings" }),
    pull = el("input", { type: "checkbox", id: "pull" }),
    origin = el("div", { id: "origin", class: "effects", role: "status" });
  const fileInput = el("input", { type: "file", accept: ".yaml,.yml", id: "picked" });
  const plan = el("div", { role: "status" }),
    deployButton = el("button", { type: "button", class: "first" }, existing ? "Update" : "Deploy");
  const previewButton = button("Preview changes", () => {}, { id: "look" }),
    hint = "Preview the changes here before you apply them.";
  // The latest release when the file was loaded, and the state that the preview is based on.
  let follows, previewed;
  const readForm = () => ({
    stack: name.value.trim(),
    file: editor.value,
    prune: prune.checked,
    drop_settings: dropSettings.checked,
    keep_images: Boolean(existing) && !pull.checked,
    follows,
  });
  const resetPreview = () => {
    // Any edit invalidates the preview.
    deployButton.hidden = true;
    previewButton.hidden = false;
    plan.replaceChildren(el("p", { class: "faint" }, hint));
  };
  const whileBusy = async (work) => {
    previewButton.disabled = deployButton.disabled = true;
    try {
      await work();
    } catch (error) {
      resetPreview();
      plan.replaceChildren(el("pre", { class: "bad" }, error.message));
    }
    previewButton.disabled = false;
  };
  previewButton.onclick = () =>
    whileBusy(async () => {
      const snapshot = JSON.stringify(readForm());
      plan.replaceChildren(el("p", { class: "faint" }, "Loading preview…"));
      const preview = await stack("plan", readForm());
      if (snapshot !== JSON.stringify(readForm())) return resetPreview();
      previewed = { follows: preview.follows, running: preview.running };
      plan.replaceChildren(previewBody(preview, Boolean(existing), deployButton));
      deployButton.hidden = false;
      previewButton.hidden = true;
      return (plan.querySelector("input") ?? deployButton).focus();
    });
  deployButton.onclick = () =>
    whileBusy(async () => {
      await stack("deploy", { ...readForm(), ...previewed });
      toast(`Deploying ${name.value.trim()}`);
      location.hash = `#/stack/${encodeURIComponent(name.value.trim())}/releases`;
    });
  const fill = ([stackName, file]) => {
    if (!existing) name.value = stackName;
    editor.value = file;
    follows = undefined;
    origin.replaceChildren();
    resetPreview();
  };
  for (const entry of [name, editor, prune, dropSettings, pull]) entry.oninput = resetPreview;
  fileInput.onchange = async () => {
    const [chosen] = fileInput.files;
    if (chosen) fill([chosen.name.replace(/\.ya?ml$/, ""), await chosen.text()]);
    fileInput.value = "";
  };
  resetPreview();
  if (existing)
    openDeployedFile(existing, editor, origin).then((latest) => {
      follows = latest;
    });
  const examples = existing
    ? []
    : Object.entries(EXAMPLES).map(([label, example]) => button(label, () => fill(example)));
  return el(
    "div",
    { class: "both" },
    el(
      "div",
      { class: "ask" },
      el("label", {}, "Stack name", name),
      el(
        "div",
        { class: "examples" },
        !existing && "Start from: ",
        examples,
        el("label", { class: "button" }, "Upload a file", fileInput),
      ),
      existing && origin,
      el("label", {}, "Compose file", editor),
      existing && el("label", { class: "check" }, prune, "Remove objects that are no longer in the file"),
      existing && el("label", { class: "check" }, dropSettings, "Allow dropping settings (--drop-settings)"),
      existing && checkbox(pull, "Pull newer images for unchanged tags"),
    ),
    el("aside", { class: "plan", "aria-label": "Preview" }, el("h2", {}, "Preview"), plan, previewButton, deployButton),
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
