// Formats numbers, sizes, and times for display.

export const pluralize = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
export const percent = (part) => `${Math.round(part * 100)}%`;

// Returns the text of a warning in a command's output, or "" for another line. Only the prefix carries the level.
export const parseWarning = (line) => (line.startsWith("warning: ") ? line.slice("warning: ".length) : "");

export function bytes(number) {
  const step = Math.min(4, Math.floor(Math.log2(Math.max(1, number)) / 10)),
    value = number / 1024 ** step;
  return `${value.toFixed(step > 2 && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][step]}`;
}

export function formatDuration(seconds) {
  for (const [size, noun] of [
    [86400, "day"],
    [3600, "hour"],
    [60, "minute"],
  ]) {
    if (seconds >= size) return pluralize(Math.round(seconds / size), noun);
  }
  return pluralize(Math.max(0, Math.round(seconds)), "second");
}
export const ago = (seconds) => (seconds < 1.5 ? "now" : `${formatDuration(seconds)} ago`);

const time = (seconds, options) => new Date(seconds * 1000).toLocaleTimeString("en-GB", options);
export const clock = (seconds) => time(seconds);
const shortClock = (seconds) => time(seconds, { hour: "2-digit", minute: "2-digit" });
const date = (seconds, options) => new Date(seconds * 1000).toLocaleDateString("en-GB", options);
export const day = (seconds) => date(seconds, { day: "numeric", month: "short" });

// Short form for lists: 14:05, Wed 02:30, 12 Jan.
export function formatShortTime(seconds, now) {
  if (new Date(seconds * 1000).toDateString() === new Date(now * 1000).toDateString()) return shortClock(seconds);
  const isNear = Math.abs(seconds - now) < 6 * 86400;
  return isNear ? `${date(seconds, { weekday: "short" })} ${shortClock(seconds)}` : day(seconds);
}

// For sentences: 14:05, tomorrow 02:30, Sun 04:00, 12 Jan.
export function formatRelativeTime(seconds, now) {
  const [then, today] = [seconds, now].map((entry) => new Date(entry * 1000).setHours(0, 0, 0, 0));
  const days = Math.round((then - today) / 864e5);
  if (days === 0) return shortClock(seconds);
  if (Math.abs(days) === 1) return `${days > 0 ? "tomorrow" : "yesterday"} ${shortClock(seconds)}`;
  return days > 0 && days < 7 ? formatShortTime(seconds, now) : day(seconds);
}

export const endSentence = (text) => (/[.!?…]$/.test(text) ? text : `${text}.`);
// A first word such as shop_web or web.1 is a name, which keeps its case.
const STARTS_WITH_NAME = /^[\w-]*(_|\d|[./]\w)/;
export const capitalize = (text) =>
  STARTS_WITH_NAME.test(text) ? text : `${text.charAt(0).toUpperCase()}${text.slice(1)}`;
export const sentence = (text) => `${capitalize(text)}${/[.!?…`]$/.test(text) ? "" : "."}`;

export const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone || "UTC";
// Formats a schedule, adding its time zone if it differs from the browser's.
export const formatSchedule = ({ words, cron, zone }) =>
  cron && zone !== ZONE && /\d/.test(words) ? `${words} ${zone}` : words;
