// A user's unsaved input. It survives navigation and a reload of this tab, until that user signs out.

import { me } from "./api.js";

const PREFIX = "swarmbus-draft ";
const storageKey = (key) => `${PREFIX}${me.name} ${key}`;

export const loadDraft = (key) => JSON.parse(sessionStorage.getItem(storageKey(key)));
export const saveDraft = (key, value) => sessionStorage.setItem(storageKey(key), JSON.stringify(value));
export const discardDraft = (key) => sessionStorage.removeItem(storageKey(key));

export function discardAllDrafts() {
  for (const key of Object.keys(sessionStorage)) if (key.startsWith(PREFIX)) sessionStorage.removeItem(key);
}
