// A time series chart in SVG. Positions are percentages, so a chart fits any width without being measured or redrawn.
//
// A chart's `timeline` has the time of the first point (`start`), the seconds between points (`step`), the number of
// points (`count`), and the marks. Each line has one value per point, and null where nothing was measured.

import { el, svg } from "./dom.js";

const INTERVALS_MAX = 3; // between horizontal grid lines
const round = (number, digits = 3) => Number(number.toPrecision(digits));
const formatNumber = (number) =>
  number.toLocaleString("en-US", {
    maximumSignificantDigits: 3,
    notation: Math.abs(number) >= 10_000 ? "compact" : "standard",
  });
// Values that are too small to matter are still distinguished from zero.
const formatAbove = (number, least) => (number > 0 && number < least ? `<${least}` : formatNumber(number));
const getBytePower = (bytes) => Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));

// `least` is the smallest top of the axis, which stops noise from filling the chart. `most` is the largest.
export const UNITS = {
  number: { least: 1, format: (value) => formatAbove(value, 0.01) },
  count: { least: 1, isWhole: true, format: formatNumber },
  cores: { least: 0.1, format: (value) => formatAbove(Number(value.toFixed(3)), 0.01) },
  ratio: {
    least: 0.01,
    most: 1,
    format: (value) => `${formatAbove(round(value * 100, value < 0.1 ? 2 : 3), 0.01)}%`,
  },
  seconds: {
    least: 0.002,
    format: (value) =>
      round(value) >= 1 ? `${formatNumber(value)} s` : `${formatNumber(round(value * 1000, value < 0.1 ? 2 : 3))} ms`,
  },
  bytes: {
    least: 3 * 2 ** 20,
    digits: [1, 2, 5, 10],
    getBase: (value) => 1024 ** getBytePower(value),
    format: (value) => {
      const power = getBytePower(value * 1.025); // 1,000 MB is shown as 0.977 GB, which has three digits
      return `${formatNumber(value / 1024 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
    },
  },
};

// Returns round values from the bottom of the axis to its top. They include zero.
export function chooseValueTicks(values, { least, most, isWhole, getBase, digits = [1, 2, 2.5, 3, 4, 5, 10] }) {
  const low = Math.min(0, ...values),
    high = Math.max(least, ...values),
    base = getBase?.(high) ?? 1;
  const rough = (high - low) / INTERVALS_MAX / base,
    power = 10 ** Math.floor(Math.log10(rough));
  const sizes = digits.map((digit) => round(digit * power) * base);
  const size = sizes.find((entry) => entry >= rough * base * 0.999 && (!isWhole || Number.isInteger(entry))),
    first = Math.floor(low / size + 1e-9);
  const length = Math.ceil(high / size - 1e-9) - first + 1;
  if ((first + length - 1) * size > most) return [0, most / 2, most];
  return Array.from({ length }, (_, at) => round((first + at) * size, 12));
}

// Returns the local times to label, with the label of each: every two or ten minutes, three hours, or day.
export function chooseTimeTicks({ start, step, count }) {
  const span = step * count,
    ticks = [],
    date = new Date(start * 1000);
  const [minutes, options] =
    span > 2 * 86400
      ? [1440, { weekday: "short", day: "numeric" }]
      : [span > 2 * 3600 ? 180 : span > 1200 ? 10 : 2, { hour: "2-digit", minute: "2-digit" }];
  // Counting in local minutes keeps the ticks on round times when daylight saving time starts or ends.
  for (let index = 0; ; index += 1) {
    const tick = new Date(date.getFullYear(), date.getMonth(), date.getDate(), 0, index * minutes),
      at = tick / 1000;
    if (at > start + span * 0.97) return ticks;
    if (at >= start + span * 0.01)
      ticks.push({ at, text: tick.toLocaleString("en-GB", options), isMinor: index % 2 === 1 });
  }
}

// Returns the runs of consecutive measured points, each as a list of [index, value].
function splitAtGaps(values) {
  const runs = [];
  values.forEach((value, index) => {
    if (value === null) return;
    if (index === 0 || values[index - 1] === null) runs.push([]);
    runs.at(-1).push([index, value]);
  });
  return runs;
}

// A point covers one step. A line passes through its middle, and a stepped line or a lone point spans all of it.
function drawLine({ values, color, isStepped, isFilled }, toY) {
  const runs = splitAtGaps(values).map((run) => {
    const corners =
      isStepped || run.length === 1
        ? run.flatMap(([index, value]) => [index, index + 1].map((x) => [x, toY(value)]))
        : run.map(([index, value]) => [index + 0.5, toY(value)]);
    return { path: `M${corners.map((corner) => corner.join(" ")).join("L")}`, left: corners[0][0] };
  });
  return svg(
    "g",
    { class: `series ${color}` },
    svg("path", {
      class: "area",
      d: isFilled ? runs.map(({ path, left }) => `${path}V${toY(0)}H${left}Z`).join("") : "",
    }),
    svg("path", { class: "line", d: runs.map(({ path }) => path).join("") }),
  );
}

// The shapes differ, so that the kinds of marks don't depend on color.
const MARK_SHAPES = {
  deploy: "M-4 -8h8l-4 7z",
  canary: "M-2.5 -4.5a2.5 2.5 0 1 0 5 0a2.5 2.5 0 1 0 -5 0",
  rollback: "M0 -9l4 4l-4 4l-4 -4z",
  scale: "M-.75 -6h1.5v5h-1.5z",
};
const drawMarkShape = (kind) => svg("path", { d: MARK_SHAPES[kind] ?? MARK_SHAPES.scale });
export const drawMarkIcon = (kind) =>
  svg(
    "svg",
    { class: `event ${kind}`, viewBox: "-5 -10 10 10", "aria-hidden": "true" },
    drawMarkShape(kind),
  );

const drawMark = (kind, x) =>
  svg(
    "svg",
    { class: `event ${kind}`, x },
    svg("line", { y2: ["deploy", "rollback"].includes(kind) ? "100%" : 0 }),
    drawMarkShape(kind),
  );

// Draws the lines of one chart. `cursor` is the index of the selected point, or null. Scaling is frequent, so it is
// marked only on a chart that sets `showsScaling`.
export function drawPlot({ lines, unit, showsScaling }, timeline, cursor) {
  const { start, step, count, marks, timeTicks } = timeline;
  const ticks = chooseValueTicks(
    lines.flatMap(({ values }) => values.filter((value) => value !== null)),
    unit,
  );
  const toY = (value) => round(100 - ((value - ticks[0]) / (ticks.at(-1) - ticks[0])) * 100, 4),
    toX = (index) => `${round((index / count) * 100, 5)}%`;
  const group = (name, children) => svg("g", { class: name }, ...children);
  const selected = cursor === null ? [] : lines.filter(({ values }) => values[cursor] !== null);
  return svg(
    "svg",
    { "aria-hidden": "true" },
    group(
      "values",
      ticks.flatMap((value) => [
        svg("line", { class: value ? "" : "zero", x2: "100%", y1: `${toY(value)}%`, y2: `${toY(value)}%` }),
        svg("text", { x: -8, y: `${toY(value)}%` }, value ? unit.format(value) : "0"),
      ]),
    ),
    group(
      "ticks",
      timeTicks.map(({ at, text, isMinor }) =>
        svg("text", { class: isMinor ? "minor" : "", x: toX((at - start) / step), y: "100%", dy: 15 }, text),
      ),
    ),
    group(
      "events",
      marks
        .filter(({ kind }) => showsScaling || kind !== "scale")
        .map(({ kind, index }) => drawMark(kind, toX(index + 0.5))),
    ),
    svg(
      "svg",
      { viewBox: `0 0 ${count} 100`, preserveAspectRatio: "none" },
      ...lines.map((line) => drawLine(line, toY)),
    ),
    group("cursor", [
      ...(cursor === null ? [] : [svg("line", { x1: toX(cursor + 0.5), x2: toX(cursor + 0.5), y2: "100%" })]),
      ...selected.map(({ values, color }) =>
        svg("circle", { class: color, cx: toX(cursor + 0.5), cy: `${toY(values[cursor])}%`, r: 3.5 }),
      ),
    ]),
  );
}

// A box next to the cursor, on the side that has more space.
export function drawTooltip(cursor, count, ...children) {
  const share = (cursor + 0.5) / count,
    box = el("div", { class: "tooltip", "aria-hidden": "true" }, ...children);
  box.style[share > 0.5 ? "right" : "left"] = `calc(${round(Math.min(share, 1 - share) * 100)}% + .75rem)`;
  return box;
}
