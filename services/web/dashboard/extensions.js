// The points at which features extend the dashboard. A feature's script calls `extend` when it loads, which is before
// app.js runs. Other modules can load earlier, so they read an extension only when they render.

const extensions = {
  // Entries of a table, for `extendTable`. Each has a `key`, and can name the key that it comes `after`.
  page: [], // { icon, label, render(state) }
  panel: [], // a kind of detail panel, like those in detail_views.js
  stackTab: [], // { label, isShown(stack) }, and `live` or `build`, which take (stack, state)
  createForm: [], // { label, find(state, ...route), build(existing) }
  starterCard: [], // { label, text }, with the link as its key

  // Functions that return elements or nothing, for `renderExtensions`.
  issueActions: [], // (issue)
  stackActions: [], // (stack, state)
  stackMenu: [], // (stack), after its actions
  stackSections: [], // (stack, state), above its services
  volumeActions: [], // (volume)
  volumeSections: [], // (volume, state)
  serviceEditNotice: [], // (Docker service); a notice replaces the form
  userMenu: [], // (closeMenu)
  userActions: [], // (user), for a user whose credential is valid
  accountActions: [], // ()
  userSections: [], // (now, user name or nothing for all users)

  // (kind, ID); returns data instead of elements: { standing, label, subject, as_of, problem, remedy }, or a list of them.
  backupCoverage: [],
};

export function extend(additions) {
  for (const [point, addition] of Object.entries(additions)) extensions[point].push(addition);
}

export function extendTable(point, table) {
  const entries = Object.entries(table);
  for (const entry of extensions[point]) {
    const previous = entries.findIndex(([key]) => key === entry.after);
    entries.splice(previous < 0 ? entries.length : previous + 1, 0, [entry.key, entry]);
  }
  return Object.fromEntries(entries);
}

export const renderExtensions = (point, ...values) =>
  extensions[point].flatMap((render) => render(...values)).filter(Boolean);
