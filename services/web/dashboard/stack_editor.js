// The editor of a stack file. The changes are previewed first, and only the previewed file can be deployed.

import { button, el, withInlineCode } from "./dom.js";
import { toast } from "./dialogs.js";
import { request } from "./api.js";
import { releases, stack } from "./stack_api.js";
import { checkbox, imageChanges, listConfirmations, notes } from "./stack_preview.js";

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

// Returns the file of a release, a note about its origin, and warnings about the parts that the dashboard can't deploy
// as swarmctl did. By default, that is the current release with the running images. `follows` is the latest release.
async function loadDeployedFile(name, wanted) {
  const history = await releases(name);
  const entry = history.find((each) => (wanted ? String(each.number) === wanted : each.is_current));
  if (!entry) return { note: "No deployed file is recorded. Enter the complete updated file." };
  const path = `/ui/releases/${encodeURIComponent(name)}/${entry.number}/file${wanted ? "?images=recorded" : ""}`;
  const { file, built, untrusted_author: author, ...images } = await request("GET", path);
  if (!file)
    return { note: `Release ${entry.number} has no file that you may read. Enter the complete updated file.` };
  const documents = file.split(/^---$/m).filter((part) => /^[^#\s]/m.test(part));
  const warnings = [
    author && `Operator ${author} supplied this file. You deploy it with an admin's permissions, so read all of it first.`,
    built.length > 0 &&
      `The dashboard doesn't have the source code of ${built.join(", ")}. Deploy this stack with \`swarmctl\`.`,
    documents.length > 1 &&
      "This release had several files, which are separated by `---`. Merge them, for example with " +
        "`swarmctl stack config`.",
    ...images.replaced_variables.map(
      ([written, image]) => `\`${written}\` was replaced with \`${image}\`. Your own file still has the variable.`,
    ),
    images.problem && `The dashboard can't update the images, because ${images.problem}.`,
    images.unset_images.length > 0 &&
      `The file may not have the deployed image of ${images.unset_images.join(", ")}. Check it in the preview.`,
    /\$[{\w]/.test(file.replaceAll("$$", "")) &&
      "This file has variables, and their values aren't recorded. Replace each variable with its value, or confirm " +
        "its default in the preview.",
  ];
  const origin = wanted ? "that it deployed" : "that run now";
  const note =
    `This is the file of release ${entry.number} (${entry.state}), from ${entry.source}` +
    (images.has_new_images ? `, with the images ${origin}.` : ".");
  return { file, note, warnings: warnings.filter(Boolean), follows: history[0].number };
}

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

export function stackEditor(existing) {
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
