// Reads the data that isn't part of the state stream. A page calls a query each time it renders, and gets the last
// response, or undefined before the first one. A failure is `{ loadError }`. No page needs a timer of its own.

import { request } from "./api.js";
import { requestRender } from "./lists.js";

const cache = new Map();
let round = 0;

// Reads again when `version` changes, and after a failure. One request at a time lets even a slow server respond.
export function cachedQuery(key, version, read) {
  if (!cache.has(key)) cache.set(key, {});
  const entry = cache.get(key);
  entry.isUsed = true;
  const isDue = entry.version !== version || (entry.value?.loadError && entry.round !== round);
  if (isDue && !entry.isLoading) {
    Object.assign(entry, { version, round, isLoading: true });
    read()
      .catch((error) => ({ loadError: error.message }))
      .then((value) => {
        Object.assign(entry, { value, isLoading: false });
        requestRender();
      });
  }
  return entry.value;
}

// Reads again after each event of the state stream, which has one every five seconds, and after each change request.
export const liveQuery = (path, read = () => request("GET", path)) => cachedQuery(path, round, read);

export function refresh() {
  if (!document.hidden) round += 1;
  requestRender();
}
addEventListener("changed", refresh);
addEventListener("visibilitychange", refresh);

// Discards the responses that the last rendering didn't use, so that a page never opens with an old one.
export function evictUnused() {
  for (const [key, entry] of cache) {
    if (entry.isUsed) entry.isUsed = false;
    else cache.delete(key);
  }
}

export const clearCache = () => cache.clear();
