// The preview of a stack's deployment or rollback. Image changes come first, then warnings, then the whole plan.

import { el, withInlineCode } from "./dom.js";

export const checkbox = (input, text) => el("label", { class: "check wraps" }, input, el("span", {}, text));

export const imageChanges = ({ images }) =>
  images.length > 0 &&
  el(
    "ul",
    { class: "changes", "aria-label": "Image changes" },
    images.map(({ service, text }) => el("li", {}, el("span", { class: "faint" }, `${service} `), el("b", {}, text))),
  );

// What the command prints alongside its plan, such as warnings.
export const notes = (lines) =>
  lines.length > 0 &&
  el(
    "div",
    { class: "reasons effects" },
    lines.map((line) => el("p", {}, withInlineCode(line))),
  );

// Returns the changes that a user must accept one by one, because a file can make them by accident.
export function listConfirmations({ images, defaults, dropped_variables: dropped, has_changes: hasChanges }) {
  const returns = images.filter((each) => each.earlier_release);
  return [
    ...returns.map((each) => `Return ${each.service} to the image of release ${each.earlier_release}`),
    ...dropped.map((name) => `Remove ${name}, because the file doesn't have its value`),
    ...(hasChanges && defaults.length ? [`Use the default of ${defaults.join(", ")}, which may not be what runs now`] : []),
  ];
}
