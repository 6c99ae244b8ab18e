// Supplies the pages with the server's answer to whether data is off the server.

import { hasRole } from "./api.js";
import { liveQuery } from "./query_cache.js";
import { extend } from "./extensions.js";

function backupCoverage(kind, id) {
  if (!hasRole("viewer")) return [];
  const reply = liveQuery(kind === "stack" ? `/ui/backups?stack=${encodeURIComponent(id)}` : "/ui/backups");
  if (reply?.loadError) return { standing: "warn", label: "backup unknown", problem: reply.loadError };
  return reply?.[kind]?.[id];
}

extend({ backupCoverage });
