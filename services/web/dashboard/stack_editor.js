// The editor of a stack file. The changes are previewed first, and only the previewed file can be deployed.
// The text stays a draft until its release succeeds.

import { button, el, withInlineCode } from "./dom.js";
import { toast } from "./dialogs.js";
import { request } from "./api.js";
import { discardDraft, loadDraft, saveDraft } from "./drafts.js";
import { releasesPath, stack } from "./stack_api.js";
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
// as swarmctl did. By default, that is the current release with the running images.
async function loadDeployedFile(name, history, wanted) {
  const entry = history.find((each) => (wanted ? String(each.number) === wanted : each.has_current_file));
  if (!entry) return { note: "No deployed file is recorded. Enter the complete updated file." };
  const path = releasesPath(name, entry.number, wanted ? "file?images=recorded" : "file");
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
  return { file, note, warnings: warnings.filter(Boolean) };
}

const loadReleases = (name) => request("GET", releasesPath(name));
const describeOrigin = ({ note, warnings = [] }) => [
  el("p", { class: "faint" }, note),
  ...warnings.map((text) => el("p", { class: "warn" }, withInlineCode(text))),
];

// Returns the stored draft, unless it was deployed successfully. A stack whose first release fails can lose its history.
async function restoreDraft(key) {
  const draft = loadDraft(key);
  if (!draft?.sentAs) return draft;
  const history = await loadReleases(draft.name).catch(() => []);
  const entry = history.find((each) => each.number === draft.sentAs);
  if (entry ? entry.standing !== "good" : !history.length) return draft;
  discardDraft(key);
  return null;
}

// Returns the elements of a preview. The button is enabled once every confirmation is checked.
function previewBody(preview, name, isEditing, deployButton) {
  const texts = [
      ...(!isEditing && preview.existing ? [`Replace the existing ${preview.existing} ${name}`] : []),
      ...(isEditing || preview.existing ? listConfirmations(preview) : []),
    ],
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
    origin = el("div", { id: "origin", class: "effects", role: "status" }),
    notice = el("div", { id: "draft", class: "effects", role: "status" }),
    draftKey = `stack ${existing?.name ?? ""} ${existing?.release ?? ""}`;
  const fileInput = el("input", { type: "file", accept: ".yaml,.yml", id: "picked" });
  const plan = el("div", { role: "status" }),
    deployButton = el("button", { type: "button", class: "first" }, existing ? "Update" : "Deploy");
  const previewButton = button("Preview changes", () => {}, { id: "look" }),
    hint = "Preview the changes here before you apply them.";
  // `base` has the latest release and the deployed file when the user started. The preview is based on `previewed`.
  let base = {},
    previewed;
  const readForm = () => ({
    stack: name.value.trim(),
    file: editor.value,
    prune: prune.checked,
    drop_settings: dropSettings.checked,
    keep_images: Boolean(existing) && !pull.checked,
    follows: base.follows,
  });
  const keepDraft = (sentAs) => saveDraft(draftKey, { name: name.value.trim(), file: editor.value, base, sentAs });
  const resetPreview = () => {
    // Any edit invalidates the preview.
    deployButton.hidden = true;
    previewButton.hidden = false;
    plan.replaceChildren(el("p", { class: "faint" }, hint));
  };
  const onEdit = () => {
    if (editor.value === base.file) discardDraft(draftKey);
    else keepDraft();
    resetPreview();
  };
  const discard = () => {
    discardDraft(draftKey);
    editor.value = "";
    resetPreview();
    load();
  };
  const discardButton = () => button("Discard my text", discard);

  // Compares the deployed file with the one that the user started from, and shows it if they differ.
  function checkConflict(history, deployed) {
    const now = { follows: history[0]?.number ?? 0, file: deployed.file };
    if (now.follows === base.follows) return;
    if (now.file && [base.file, editor.value].includes(now.file)) {
      base = now;
      return;
    }
    const accept = () => {
      base = now;
      notice.replaceChildren();
      onEdit();
    };
    const theirs = el("textarea", { rows: 12, class: "code", readonly: true }, now.file);
    notice.replaceChildren(
      el("p", { class: "warn" }, "The stack has changed since you started. Copy the changes that you need into your text."),
      now.file ? el("label", {}, "Deployed now", theirs) : "",
      el("div", { class: "do" }, button("Continue with my text", accept), discardButton()),
    );
  }
  async function readDeployed() {
    const history = await loadReleases(existing.name);
    return [history, await loadDeployedFile(existing.name, history)];
  }
  async function load() {
    editor.readOnly = Boolean(existing || loadDraft(draftKey));
    notice.replaceChildren();
    const draft = await restoreDraft(draftKey);
    if (draft && !editor.value) {
      [name.value, editor.value, base] = [draft.name, draft.file, draft.base];
      notice.append(el("p", { class: "faint" }, "This is your text from earlier. ", discardButton()));
    }
    try {
      if (!existing) return;
      const [history, deployed] = await readDeployed();
      const displayed = existing.release ? await loadDeployedFile(existing.name, history, existing.release) : deployed;
      origin.replaceChildren(...describeOrigin(displayed));
      if (draft) checkConflict(history, deployed);
      else base = { follows: history[0]?.number ?? 0, file: deployed.file };
      if (!draft) editor.value ||= displayed.file ?? ""; // the user may have uploaded a file in the meantime
    } catch (error) {
      origin.replaceChildren(...describeOrigin({ note: `The deployed file could not be loaded: ${error.message}` }));
    } finally {
      editor.readOnly = false;
    }
  }
  const whileBusy = async (work) => {
    previewButton.disabled = deployButton.disabled = true;
    try {
      await work();
    } catch (error) {
      resetPreview();
      plan.replaceChildren(el("pre", { class: "bad" }, error.message));
      const current = existing && (await readDeployed().catch(() => null));
      if (current) checkConflict(...current);
    }
    previewButton.disabled = false;
  };
  previewButton.onclick = () =>
    whileBusy(async () => {
      const snapshot = JSON.stringify(readForm());
      plan.replaceChildren(el("p", { class: "faint" }, "Loading preview…"));
      const preview = await stack("plan", readForm());
      if (snapshot !== JSON.stringify(readForm())) return resetPreview();
      previewed = { follows: preview.follows, running: preview.running, replaces: Boolean(preview.existing) };
      plan.replaceChildren(previewBody(preview, name.value.trim(), Boolean(existing), deployButton));
      deployButton.hidden = false;
      previewButton.hidden = true;
      return (plan.querySelector("input") ?? deployButton).focus();
    });
  deployButton.onclick = () =>
    whileBusy(async () => {
      await stack("deploy", { ...readForm(), ...previewed });
      keepDraft(previewed.follows + 1);
      toast(`Deploying ${name.value.trim()}`);
      location.hash = `#/stack/${encodeURIComponent(name.value.trim())}/releases`;
    });
  const fill = ([stackName, file]) => {
    if (!existing) name.value = stackName;
    editor.value = file;
    origin.replaceChildren();
    onEdit();
  };
  name.oninput = editor.oninput = onEdit;
  for (const option of [prune, dropSettings, pull]) option.oninput = resetPreview;
  fileInput.onchange = async () => {
    const [chosen] = fileInput.files;
    if (chosen) fill([chosen.name.replace(/\.ya?ml$/, ""), await chosen.text()]);
    fileInput.value = "";
  };
  resetPreview();
  load();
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
      notice,
      el("label", {}, "Compose file", editor),
      existing && el("label", { class: "check" }, prune, "Remove objects that are no longer in the file"),
      existing && el("label", { class: "check" }, dropSettings, "Allow dropping settings (--drop-settings)"),
      existing && checkbox(pull, "Pull newer images for unchanged tags"),
    ),
    el("aside", { class: "plan", "aria-label": "Preview" }, el("h2", {}, "Preview"), plan, previewButton, deployButton),
  );
}
