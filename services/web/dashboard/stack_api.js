// Requests for stacks and their releases.

import { request } from "./api.js";

export const releases = (name) => request("GET", `/ui/releases/${encodeURIComponent(name)}`);
export const release = (name, number) => request("GET", `/ui/releases/${encodeURIComponent(name)}/${number}`);
export const stack = (verb, body) => request("POST", `/ui/stack/${verb}`, body);
export const buildLog = (name, number) => request("GET", `/ui/releases/${encodeURIComponent(name)}/${number}/build`);
