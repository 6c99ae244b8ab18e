// The backups in a volume's panel: their list, the restore command, and the form that schedules them.

import { button, el, statusIcon } from "./dom.js";
import { copyBox } from "./lists.js";
import { runAction, confirm, toast } from "./dialogs.js";
import { request, hasRole, restart } from "./api.js";
import { bytes, formatRelativeTime, ZONE } from "./format.js";
import { extend } from "./extensions.js";

const backupRow = (volume, saved, now) =>
  el(
    "li",
    { class: "row run" },
    statusIcon("good", "backed up"),
    el("span", {}, formatRelativeTime(saved.at, now)),
    el("span", { class: "faint" }, bytes(saved.size)),
    hasRole("admin") &&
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

const DESTINATION_HINT =
  "s3://HOST/BUCKET, sftp://USER@HOST/DIRECTORY, or NODE:/DIRECTORY for a directory on another node.";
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
      input({ name: "to", placeholder: "s3://HOST/BUCKET", "aria-describedby": "places-of-backups" }),
    ),
    el("small", { id: "places-of-backups" }, DESTINATION_HINT),
    el("label", {}, "Time", input({ name: "at", type: "time", value: "03:00" })),
    el("button", { class: "first" }, "Enable backups"),
  );
}

function backups(volume, { now }) {
  const { backup } = volume,
    needsBackup = volume.kept && !volume.system;
  return [
    backup
      ? el(
          "ul",
          {},
          backup.saved.map((entry) => backupRow(volume, entry, now)),
        )
      : needsBackup &&
        el("p", { class: "none" }, "Without a backup, the data can't be recovered if this volume is lost."),
    !backup && needsBackup && hasRole("admin") && backupForm(volume),
  ];
}

extend({
  volumeSections: backups,
  volumeActions: ({ name, backup }) =>
    backup &&
    hasRole("operator") &&
    button("Back up now", () => runAction(() => restart(backup.job), `Backing up ${name}`), { class: "first" }),
});
