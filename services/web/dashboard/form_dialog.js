// A dialog with a form. It stays open until its action succeeds, so that an error doesn't discard the input.

import { button, byId, el, withInlineCode } from "./dom.js";
import { toast } from "./dialogs.js";
import { sentence } from "./format.js";

// Renders a message of the node, which has one sentence on each line.
export const messageLines = (message, attributes = {}) =>
  message.split("\n").map((line) => el("p", attributes, withInlineCode(sentence(line.trim()))));

// `submit` receives the form's values by name.
export function formDialog(heading, content, verb, submit) {
  const dialog = byId("dialog"),
    errors = el("div", { class: "bad", role: "alert" }),
    proceed = el("button", { class: "first" }, verb);
  const form = el(
    "form",
    { method: "dialog" },
    el("h2", { id: "dialog-title" }, heading),
    content,
    errors,
    el(
      "div",
      { class: "do" },
      button("Cancel", () => dialog.close()),
      proceed,
    ),
  );
  form.onsubmit = async (event) => {
    event.preventDefault();
    proceed.disabled = true;
    errors.replaceChildren();
    try {
      await submit(Object.fromEntries(new FormData(form)));
      if (form.isConnected) dialog.close();
    } catch (error) {
      errors.replaceChildren(...messageLines(error.message));
      if (!form.isConnected) toast(error.message); // the user closed the dialog during the request
    }
    proceed.disabled = false;
  };
  // The input can be a password, which must not stay in the page.
  dialog.onclose = () => dialog.open || form.remove();
  dialog.replaceChildren(form);
  dialog.showModal();
}
