// The backups in a volume's panel: their list, the restore command, and the form that schedules them.

import { button, el, statusIcon, withInlineCode } from "./dom.js";
import { copyBox } from "./lists.js";
import { runAction, confirm, toast } from "./dialogs.js";
import { request, can, canEdit, restart } from "./api.js";
import { bytes, formatRelativeTime, ZONE } from "./format.js";
import { extend } from "./extensions.js";

const backupRow = (volume, saved, now) =>
  el(
    "li",
    { class: "row run" },
    statusIcon("good", "backed up"),
    el("span", {}, formatRelativeTime(saved.at, now)),
    el("span", { class: "faint" }, bytes(saved.size)),
    canEdit(volume) &&
      button("Restore…", () => showRestoreCommand(volume, saved, now), {
        "aria-label": `Restore the backup from ${formatRelativeTime(saved.at, now)}`,
      }),
  );

// A restore can take hours and should be monitored, so show the CLI command, which reports progress.
function showRestoreCommand({ name }, { id, at }, now) {
  confirm(`Restore ${name} from the backup of ${formatRelativeTime(at, now)}?`, [
    `This command restores the backup to a new volume, ${name}-2, and leaves existing data unchanged. ` +
      "Run it on a host where swarmctl is set up. It reports its progress.",
    copyBox(`swarmctl volume restore ${name} --at ${id} --as ${name}-2`),
  ]);
}

// The form has no field for credentials, so it suggests only the destination that needs none.
const destinationHint = (name) =>
  `A directory on another node. For S3, store the access key in two secrets, and run \`swarmctl volume backup ${name} ` +
  "--to s3://HOST/BUCKET --secret AWS_ACCESS_KEY_ID=SECRET --secret AWS_SECRET_ACCESS_KEY=SECRET`.";
function backupForm({ name }) {
  const submit = (event) => {
    event.preventDefault();
    const { to, at } = Object.fromEntries(new FormData(event.target)),
      [hour, minute] = at.split(":").map(Number);
    const body = { volume: name, to: to.trim(), schedule: `${minute} ${hour} * * *`, "schedule-time-zone": ZONE };
    toast("Starting the first backup…");
    runAction(() => request("POST", "/ui/volume/backup", body), `Backing up ${name} now and then daily`);
  };
  const input = (attributes) => el("input", { required: true, autocomplete: "off", ...attributes });
  return el(
    "form",
    { onsubmit: submit },
    el("h3", {}, "Daily backup"),
    el(
      "label",
      {},
      "Destination",
      input({ name: "to", placeholder: "NODE:/DIRECTORY", "aria-describedby": "places-of-backups" }),
    ),
    el("small", { id: "places-of-backups" }, withInlineCode(destinationHint(name))),
    el("label", {}, "Time", input({ name: "at", type: "time", value: "03:00" })),
    el("button", { class: "first" }, "Enable backups"),
  );
}

function backups(volume, { now }) {
  const { backup, kept, system, managed } = volume;
  if (!backup) return kept && !system && !managed && canEdit(volume) && backupForm(volume);
  return el(
    "ul",
    {},
    backup.saved.map((entry) => backupRow(volume, entry, now)),
  );
}

extend({
  volumeSections: backups,
  volumeActions: (volume) =>
    can(volume, "back up") &&
    button("Back up now", () => runAction(() => restart(volume.backup.job), `Backing up ${volume.name}`), {
      class: "first",
    }),
});
