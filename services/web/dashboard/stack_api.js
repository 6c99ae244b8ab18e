// Requests for stacks and their releases.

import { preview, request } from "./api.js";

export const releasesPath = (name, ...parts) => ["/ui/releases", encodeURIComponent(name), ...parts].join("/");
export const stack = (verb, body) =>
  verb.startsWith("plan") ? preview(`/ui/stack/${verb}`, body) : request("POST", `/ui/stack/${verb}`, body);
