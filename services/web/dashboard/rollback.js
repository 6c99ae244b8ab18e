// The dialog that previews the rollback of a stack to one of its releases, and then starts it.

import { button, byId, el } from "./dom.js";
import { confirm, toast } from "./dialogs.js";
import { stack } from "./stack_api.js";
import { checkbox, imageChanges, notes } from "./stack_preview.js";

const OPTIONS = {
  prune: "Remove services that the release doesn't have (--prune)",
  drop_settings: "Allow dropping settings (--drop-settings)",
  restore_volumes: "Return to the volumes of that release (--restore-volumes)",
};
const UNCHANGED = "Database migrations aren't undone. Data and secrets stay as they are.";

// The `output` of the last rollback that this page started, and the `number` of its release, by stack.
export const startedRollbacks = new Map();

function previewBody(preview) {
  return [
    imageChanges(preview),
    !preview.has_changes && el("p", {}, "This rollback would change no service."),
    notes([...preview.notes, UNCHANGED]),
    preview.has_changes &&
      el(
        "details",
        { open: !preview.images.length },
        el("summary", {}, "All changes"),
        el("pre", {}, preview.lines.join("\n")),
      ),
  ];
}

// Without `number`, the target is that of `swarmctl stack rollback`.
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
  function offerOptions(keys) {
    for (const key of keys.filter((each) => !(each in wanted))) {
      wanted[key] = false;
      const onchange = ({ target }) => {
        wanted[key] = target.checked;
        load();
      };
      options.append(checkbox(el("input", { type: "checkbox", onchange }), OPTIONS[key]));
    }
  }
  function fail({ message }) {
    if (!dialog.open || !body.isConnected) confirm(`The rollback of ${name} reported an error`, el("pre", {}, message));
    show(el("pre", { class: "bad" }, message));
    setStep("failed");
  }
  async function load() {
    setStep("busy");
    show(el("p", { class: "faint" }, "Loading preview…"));
    try {
      offerOptions(await stack("rollback-options", wanted));
      setStep("busy");
      preview = await stack("plan-rollback", wanted);
    } catch (error) {
      if (dialog.open && body.isConnected) fail(error);
      return;
    }
    show(previewBody(preview));
    setStep(preview.has_changes ? "ready" : "idle");
  }
  async function run() {
    setStep("busy");
    try {
      const { said } = await stack("rollback", { ...wanted, follows: preview.follows, running: preview.running });
      if (body.isConnected) dialog.close();
      startedRollbacks.set(name, { number: preview.follows + 1, output: said });
      location.hash = `#/stack/${encodeURIComponent(name)}/releases`;
      toast(`Rolling back ${name}`);
    } catch (error) {
      fail(error);
    }
  }

  dialog.replaceChildren(
    el("h2", { id: "dialog-title" }, number ? `Roll back ${name} to release ${number}?` : `Roll back ${name}?`),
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
