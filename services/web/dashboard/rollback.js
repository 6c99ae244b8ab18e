// The dialog that previews the rollback of a stack to one of its releases, and then starts it.

import { button, byId, el } from "./dom.js";
import { confirm, toast } from "./dialogs.js";
import { releases, stack } from "./stack_api.js";
import { checkbox, imageChanges, notes } from "./stack_preview.js";

// An option is offered once the command's output has named its flag.
const OPTIONS = [
  ["prune", "--prune", "Remove services that the release doesn't have"],
  ["drop_settings", "--drop-settings", "Allow dropping settings"],
  ["restore_volumes", "--restore-volumes", "Return to the volumes of that release"],
];
const POLL_MS = 1500;
// A release in any other state is still active.
const OUTCOMES = {
  succeeded: "succeeded",
  failed: "failed",
  "rolled back": "failed and was undone",
  superseded: "was superseded by another change",
};
// The release checks this later, and the dashboard then lists a finding as an issue.
const UNCHECKED = "warning: debug mode was not checked yet";
const UNCHANGED = "Database migrations aren't undone. Data and secrets stay as they are.";

function previewBody(preview) {
  return [
    imageChanges(preview),
    !preview.has_changes && el("p", {}, "This rollback would change no service."),
    // The title already names the release.
    notes([...preview.notes.filter((line) => !/^\S+: rolling back to release \d+ /.test(line)), UNCHANGED]),
    preview.has_changes &&
      el(
        "details",
        { open: !preview.images.length },
        el("summary", {}, "All changes"),
        el("pre", {}, preview.lines.join("\n")),
      ),
  ];
}

// Puts the outcome of a release in the title of the dialog that has `body`, while that is open.
async function followRelease(name, number, body) {
  const history = await releases(name).catch(() => []);
  if (!body.isConnected || !byId("dialog").open) return;
  const outcome = OUTCOMES[history.find((each) => each.number === number)?.state];
  if (outcome) byId("dialog-title").textContent = `The rollback of ${name} ${outcome}`;
  else setTimeout(followRelease, POLL_MS, name, number, body);
}

// Shows what the rollback reported beyond its preview, such as the copy of a database.
function reportStart(name, preview, output) {
  const isNew = (line) => !preview.notes.includes(line) && !line.startsWith(UNCHECKED),
    added = output.split("\n").filter((line) => /^(warning:|saved) /.test(line) && isNew(line));
  location.hash = `#/stack/${encodeURIComponent(name)}/releases`;
  if (!added.length) return toast(`Rolling back ${name}`);
  const number = preview.follows + 1,
    body = el("div", {}, notes([...added, `The list of releases has the details, under release ${number}.`]));
  confirm(`Rolling back ${name}…`, body);
  byId("dialog-title").setAttribute("aria-live", "polite");
  followRelease(name, number, body);
}

export function openRollback(name, number) {
  const dialog = byId("dialog"),
    body = el("div", { class: "effects", role: "status" }),
    options = el("div"),
    wanted = { stack: name, to: number };
  const start = button("Roll back", run, { class: "danger first" }),
    retry = button("Preview again", load);
  let preview = null;

  const show = (...children) => body.replaceChildren(...el("div", {}, ...children).childNodes);
  function setStep(step) {
    start.disabled = step !== "ready";
    retry.hidden = step !== "failed";
    for (const input of options.querySelectorAll("input")) input.disabled = step === "busy";
  }
  function offerOptions(output) {
    for (const [key, flag, label] of OPTIONS) {
      if (key in wanted || !output.includes(flag)) continue;
      wanted[key] = false;
      const onchange = ({ target }) => {
        wanted[key] = target.checked;
        load();
      };
      options.append(checkbox(el("input", { type: "checkbox", onchange }), `${label} (${flag})`));
    }
  }
  function fail({ message }) {
    if (!dialog.open || !body.isConnected) confirm(`The rollback of ${name} reported an error`, el("pre", {}, message));
    show(el("pre", { class: "bad" }, message));
    offerOptions(message);
    setStep("failed");
  }
  async function load() {
    setStep("busy");
    show(el("p", { class: "faint" }, "Loading preview…"));
    try {
      preview = await stack("plan-rollback", wanted);
    } catch (error) {
      if (dialog.open && body.isConnected) fail(error);
      return;
    }
    show(previewBody(preview));
    offerOptions(preview.said);
    setStep(preview.has_changes ? "ready" : "idle");
  }
  async function run() {
    setStep("busy");
    try {
      const { said } = await stack("rollback", { ...wanted, follows: preview.follows, running: preview.running });
      if (body.isConnected) dialog.close();
      reportStart(name, preview, said);
    } catch (error) {
      fail(error);
    }
  }

  dialog.replaceChildren(
    el("h2", { id: "dialog-title" }, `Roll back ${name} to release ${number}?`),
    body,
    options,
    el(
      "div",
      { class: "do" },
      button("Close", () => dialog.close()),
      retry,
      start,
    ),
  );
  dialog.showModal();
  load();
}
