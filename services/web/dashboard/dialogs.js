// Toast notifications and confirmation dialogs.

import { button, byId, el } from "./dom.js";
import { requestRender } from "./lists.js";

const TOAST_MS = 6000;
let timer = 0;

export function toast(text) {
  const element = byId("toast");
  element.textContent = /[.!?…]$/.test(text) ? text : `${text}.`;
  element.className = "toast";
  clearTimeout(timer);
  timer = setTimeout(() => {
    element.className = "sr-only";
  }, TOAST_MS);
}

// Runs an action and shows the result in a toast. Returns whether the action succeeded.
export async function runAction(action, successText) {
  try {
    await action();
    if (successText) toast(successText);
    return true;
  } catch (error) {
    toast(error.message);
    return false;
  }
}

// Without `verb`, the dialog is informational and has only a Close button.
export function confirm(question, effect, verb, action, successText) {
  const dialog = byId("dialog"),
    close = () => dialog.close();
  const proceed = () => {
    close();
    runAction(action, successText);
  };
  dialog.replaceChildren(
    el("h2", { id: "dialog-title" }, question),
    el("div", {}, effect),
    el(
      "div",
      { class: "do" },
      button(verb ? "Cancel" : "Close", close),
      ...(verb ? [button(verb, proceed, { class: "danger first" })] : []),
    ),
  );
  dialog.showModal();
}

// Returns a submit handler that passes the form's values and the form to `work`, and resets the form if that succeeds.
// A second click during the request is ignored, because it would report a failure after the success.
export const submitHandler = (work, successText) => async (event) => {
  event.preventDefault();
  const form = event.target;
  if (form.isBusy) return;
  form.isBusy = true;
  if (await runAction(() => work(Object.fromEntries(new FormData(form)), form), successText)) form.reset();
  form.isBusy = false;
  requestRender();
};
