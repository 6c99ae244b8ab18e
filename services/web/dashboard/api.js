// API client. Forms, and everything that the Docker API lacks, use the dashboard's own /ui routes. Requests
// carry a pasted token, which is stored for this tab, or else a session's token, which all tabs share.

export const TOKEN_KEY = "swarmbus-token";
const ROLES = ["", "viewer", "operator", "admin"];

const storedToken = () => sessionStorage.getItem(TOKEN_KEY) ?? localStorage.getItem(TOKEN_KEY);
const headers = (token = storedToken()) => (token ? { Authorization: `Bearer ${token}` } : {});

// How the dashboard is served. `loadSite` returns whether the server responded.
export const site = { is_local: false, has_node_token: false, accepts_credential: false };
export const loadSite = () =>
  request("GET", "/ui/login").then(
    (found) => Boolean(Object.assign(site, found)),
    () => false,
  );
export const STOPPED = "The swarmctl dashboard command has stopped. Run it again, and open its new link.";

// Strips the gRPC error prefix, which only Docker clients need.
const stripRpcPrefix = (message) => message.replace(/^rpc error: code = \w+ desc = /, "");

async function send(method, path, body, token) {
  const payload = body === undefined ? {} : { body: JSON.stringify(body) };
  const type = { "Content-Type": "application/json" };
  const response = await fetch(path, { method, headers: { ...headers(token), ...type }, ...payload }).catch(() => {
    throw new Error(site.is_local ? STOPPED : "The node is not responding. Try again in a moment.");
  });
  if (!response.ok) throw await readError(response);
  const text = await response.text();
  return text ? JSON.parse(text) : null;
}

export const request = (method, ...rest) =>
  send(method, ...rest).finally(() => method !== "GET" && dispatchEvent(new Event("changed")));
// A preview changes nothing, so the page doesn't read its data again.
export const preview = (path, body) => send("POST", path, body);

// An error from the cluster's edge or another proxy isn't JSON.
async function readError(response) {
  const value = await response.json().catch(() => null);
  const message = value?.message ?? `The node returned HTTP status ${response.status}.`;
  return new Error(stripRpcPrefix(message), { cause: response.status });
}

// Yields server-sent events until the connection is lost. EventSource isn't used because it can't send the token.
export async function* events(path, signal) {
  const response = await fetch(path, { headers: headers(), signal }).catch(() => null);
  if (!response) return;
  if (!response.ok) throw await readError(response);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let buffer = "";
  while (true) {
    const { value, done } = await reader.read().catch(() => ({ done: true }));
    if (done || signal.aborted) return;
    const parts = (buffer + value).split("\n\n");
    buffer = parts.pop();
    for (const part of parts) yield JSON.parse(part.slice("data: ".length));
  }
}

// -- Current user. The dashboard hides actions that the user can't perform; the node still authorizes each request.

const ANONYMOUS = { name: "", role: "", stacks: [], ends_at: 0 };
export const me = { ...ANONYMOUS };
export const hasRole = (role) => ROLES.indexOf(me.role) >= ROLES.indexOf(role);
// The server lists each row's permitted actions.
export const can = (row, action) => hasRole("operator") && Boolean(row.actions?.includes(action));
export const canEdit = (row) => can(row, "edit");

// An outage doesn't change the user, whose drafts and forms then stay.
export async function loadCurrentUser() {
  const user = await request("GET", "/ui/me").catch((error) => {
    if (error.cause === 401) Object.assign(me, ANONYMOUS);
    throw error;
  });
  Object.assign(me, user, { name: user.name || user.role }); // the node token has no user name
}

// Accepts a token, or a whole credential file that contains one.
export async function signIn(input) {
  sessionStorage.setItem(TOKEN_KEY, /"token":\s*"([^"]+)"/.exec(input)?.[1] ?? input.trim());
  try {
    await loadCurrentUser();
  } finally {
    if (!me.role) sessionStorage.removeItem(TOKEN_KEY);
  }
  return Boolean(me.role);
}

// Trades the code of a sign-in link for a session. The browser's previous session isn't revoked, because a session
// ends with the one that created its link.
export async function redeem(code) {
  const { token } = await request("POST", "/ui/login", { code }, null);
  sessionStorage.removeItem(TOKEN_KEY);
  localStorage.setItem(TOKEN_KEY, token);
}

const endSession = (token) =>
  request("POST", "/ui/logout", undefined, token).then(
    () => true,
    (error) => error.cause === 401,
  );

export const isSignedIn = () => Boolean(storedToken());
export const hasSession = () => !sessionStorage.getItem(TOKEN_KEY) && isSignedIn();

// Forgets both tokens, and returns whether the session, if any, has also ended on the server.
export function signOut() {
  const token = localStorage.getItem(TOKEN_KEY);
  sessionStorage.removeItem(TOKEN_KEY);
  localStorage.removeItem(TOKEN_KEY);
  return token ? endSession(token) : true;
}

// A user who is limited to certain stacks must create objects in one of them. The name and label identify the stack.
const NAMESPACE = "com.docker.stack.namespace";
export function scopedName(name, stack) {
  if (!stack) return { Name: name };
  return { Name: name.startsWith(`${stack}_`) ? name : `${stack}_${name}`, Labels: { [NAMESPACE]: stack } };
}

// -- Object details

const path = (id) => `/services/${encodeURIComponent(id)}`;
export const versions = (id) => request("GET", `/ui/versions/${encodeURIComponent(id)}`);
export const settings = (id) => request("GET", `/ui/settings/${encodeURIComponent(id)}`);
export const metrics = (id, range) => request("GET", `/ui/metrics/${encodeURIComponent(id)}?range=${range}`);
export const service = (id) => request("GET", path(id));

// -- Updates: read an object, edit its spec, and write it back with the version that was read

async function updateSpec(url, edit) {
  const item = await request("GET", url);
  edit(item.Spec);
  await request("POST", `${url}/update?version=${item.Version.Index}`, item.Spec);
}

// Promotes or aborts an update. The node rejects the request if the version or the step has changed in the meantime.
export const controlUpdate = ({ id, version, canary }, verb) =>
  request("POST", `/ui/service/${encodeURIComponent(id)}/${verb}`, { version, step: canary?.step ?? 0 });
export const restart = (id) =>
  updateSpec(path(id), ({ TaskTemplate: template }) => {
    template.ForceUpdate = (template.ForceUpdate ?? 0) + 1;
  });
export const remove = (id) => request("DELETE", path(id));
export const setAvailability = (id, availability) =>
  updateSpec(`/nodes/${id}`, (spec) => {
    spec.Availability = availability;
  });
