// The detail panel of a volume.

import { el, withInlineCode } from "./dom.js";
import { propertyList } from "./components.js";
import { ago, bytes, formatRelativeTime, formatSchedule } from "./format.js";
import { renderExtensions } from "./extensions.js";

function volumeStatus({ standing: status, why, backup, kept: pinned, system }, { now }) {
  if (why) return [status, why];
  if (system && !backup) return [status, "Managed by swarmbus"];
  if (!backup) return [status, pinned ? "No backup" : "Not pinned"];
  const next = backup.next ? `, next backup ${formatRelativeTime(backup.next, now)}` : "";
  return [status, `${backup.last ? `Backed up ${ago(now - backup.last)}` : "Not backed up yet"}${next}`];
}

function volumeDetails(volume, state) {
  const { backup } = volume;
  return [
    volume.mend &&
      el(
        "section",
        { class: `reasons ${volume.standing}` },
        el("p", { class: "remedy" }, "Suggested fix: ", withInlineCode(volume.mend)),
      ),
    ...renderExtensions("volumeSections", volume, state),
    el(
      "section",
      {},
      el("h3", {}, "Volume"),
      propertyList(
        ["Size", volume.size ? bytes(volume.size) : ""],
        ["Used by", volume.used_by.length ? volume.used_by : volume.system ? "swarmbus" : "no service"],
        ["Node", volume.node_name],
        ["Driver", volume.driver],
        ["Backups", backup && (backup.words === "once" ? "manual" : formatSchedule(backup))],
        ["Backup job", backup && el("a", { href: `#/service/${backup.job}` }, "View job and logs")],
      ),
    ),
  ];
}

export const volume = {
  find: (state, id) => state.volumes.find((entry) => entry.id === id),
  parentPage: () => "data",
  status: volumeStatus,
  actions: (item) => renderExtensions("volumeActions", item),
  views: () => ({ "": "Backups" }),
  liveViews: { "": volumeDetails },
};
