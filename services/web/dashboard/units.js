// Parses and formats amounts in swarmctl's syntax. An empty field is 0, which the Docker API treats as unset.

const NUMBER = String.raw`(\d+(?:\.\d+)?|\.\d+)`;
const BYTES = { t: 2 ** 40, g: 2 ** 30, m: 2 ** 20, k: 2 ** 10, "": 1 };
const NANOSECONDS = { d: 864e11, h: 36e11, m: 6e10, s: 1e9, ms: 1e6 };
const MEMORY_BYTES_MIN = 4 * BYTES.m;
const NANO_CPUS_MIN = 1e6;

function reject(label, text, advice) {
  const comma = /\d,\d/.test(text) ? "Use a period as the decimal separator. " : "";
  throw new Error(`${label}: "${text.trim()}" is not valid. ${comma}${advice}`);
}

export function parseCpus(text, label) {
  if (!text.trim()) return 0;
  const value = new RegExp(`^${NUMBER}$`).test(text.trim()) ? Math.round(text * 1e9) : NaN;
  if (!Number.isSafeInteger(value)) reject(label, text, "Enter a number of CPUs, such as 0.5 or 2.");
  if (Number(text) && value < NANO_CPUS_MIN) reject(label, text, "The minimum is 0.001.");
  return value;
}

// Units are powers of 1024, as in Docker.
export function parseMemory(text, label) {
  if (!text.trim()) return 0;
  const [, amount, unit = ""] = new RegExp(`^${NUMBER} ?(?:([kmgt])i?)?b?$`).exec(text.trim().toLowerCase()) ?? [];
  const value = Math.floor(amount * BYTES[unit]);
  if (!Number.isSafeInteger(value)) reject(label, text, "Enter a size, such as 512M or 1.5G.");
  if (Number(amount) && value < MEMORY_BYTES_MIN)
    reject(label, text, unit ? "The minimum is 4M." : "Add a unit, as in 512M or 1.5G.");
  return value;
}

// Returns nanoseconds. A number without a unit is in seconds.
export function parseDuration(text, label) {
  if (!text.trim()) return 0;
  const compact = text.trim().replace(/^[\d.]+$/, "$&s");
  const part = new RegExp(`${NUMBER} ?(ms|[dhms]) ?`, "g");
  const total = [...compact.matchAll(part)].reduce((sum, [, amount, unit]) => sum + amount * NANOSECONDS[unit], 0);
  if (compact.replace(part, "")) reject(label, text, "Enter a duration, such as 10s, 1m30s, or 500ms.");
  return Math.round(total);
}

export function parseCount(text, label) {
  if (!/^\d*$/.test(text.trim())) reject(label, text, "Enter a whole number.");
  return Number(text);
}

// The formats are exact, so an odd amount is shown in a smaller unit instead of being rounded.
export const formatCount = (count) => (count ? String(count) : "");
export const formatCpus = (nanoCpus) => formatCount(nanoCpus / 1e9);

export function formatMemory(bytes) {
  if (!bytes) return "";
  const [unit, size] = Object.entries(BYTES).find(([, each]) => bytes % each === 0);
  return `${bytes / size}${unit.toUpperCase()}`;
}

export function formatNanoseconds(nanoseconds) {
  if (!nanoseconds) return "";
  const unit = ["h", "m", "s"].find((each) => nanoseconds % NANOSECONDS[each] === 0) ?? "ms";
  return `${nanoseconds / NANOSECONDS[unit]}${unit}`;
}
