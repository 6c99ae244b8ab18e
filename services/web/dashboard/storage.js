// The detail panel of a volume.

import { el, withInlineCode } from "./dom.js";
import { coverageList, coverageOf, formatCoverage, propertyList } from "./components.js";
import { bytes, capitalize, formatRelativeTime, formatSchedule } from "./format.js";
import { renderExtensions } from "./extensions.js";

function volumeStatus({ id, standing: status, why, kept: pinned, system }, { now }) {
  const coverage = coverageOf("volume", id);
  if (why) return [status, why];
  if (coverage) return [coverage.standing, capitalize(formatCoverage(coverage, now))];
  return ["", system ? "Managed by swarmbus" : pinned ? "Pinned" : "Not pinned"];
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
    coverageList("volume", volume.id, state.now),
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
        ["Next backup", backup?.next && formatRelativeTime(backup.next, state.now)],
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
