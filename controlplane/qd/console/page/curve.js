// A live curve with a value for each of the last seconds. The current value is also shown as text.

import { make, say } from "./dom.js";

const SVG = "http://www.w3.org/2000/svg";
/** Times get a logarithmic scale if they differ by more than this factor. */
const WIDE = 40;

/** Create a curve with a title. `draw` shows new values. `point` selects the second whose value is shown as text. */
export function curve(title, unit, digits) {
  const now = make("span", { class: "now" });
  const range = make("span", { class: "quiet" });
  const line = document.createElementNS(SVG, "path");
  const area = document.createElementNS(SVG, "path");
  area.setAttribute("class", "area");
  const lines = document.createElementNS(SVG, "path");
  lines.setAttribute("class", "marks");
  const drawing = document.createElementNS(SVG, "svg");
  drawing.setAttribute("preserveAspectRatio", "none");
  drawing.setAttribute("aria-hidden", "true");
  drawing.append(area, lines, line);
  const text = (value) => `${value.toFixed(digits)}${unit}`;
  let values = [];
  let pointed = null;

  function tell() {
    const value = values[pointed === null ? values.length - 1 : Math.round(pointed)];
    say(now, value === null || value === undefined ? "–" : text(value));
  }

  /** Show these values. `marks` are the seconds at which an event happened. */
  function draw(latest, marks) {
    values = latest;
    tell();
    const known = values.filter((value) => value !== null);
    const top = Math.max(...known, 10 ** -digits);
    // On a linear scale, one long outage would hide all other values.
    const least = Math.max(Math.min(...known), 10 ** -digits) / 2;
    const isWide = top > WIDE * least && unit !== "";
    const part = (y) => (isWide ? Math.log(Math.max(y, least) / least) / Math.log(top / least) : y / top);
    say(range, known.length ? `at most ${text(Math.max(...known))}${isWide ? "; logarithmic scale" : ""}` : "");
    lines.setAttribute("d", marks.map((second) => `M${second},0V100`).join(""));
    drawing.setAttribute("viewBox", `0 0 ${values.length - 1} 100`);
    const point = ([x, y]) => `${x},${((1 - part(y)) * 94 + 3).toFixed(1)}`; // leave room for the width of the line
    const runs = runsOf(values);
    line.setAttribute("d", runs.map((run) => `M${run.map(point).join("L")}`).join(""));
    const filled = (run) => `M${run[0][0]},100L${run.map(point).join("L")}V100Z`;
    area.setAttribute("d", runs.map(filled).join(""));
  }

  /** Select a second, or the newest one if `second` is null. */
  function point(second) {
    pointed = second;
    tell();
  }

  const caption = make("figcaption", {}, make("span", {}, title), now, range);
  const plot = make("div", { class: "plot" }, drawing);
  const ago = make("div", { class: "ago" }, make("span", {}, "2 min ago"), make("span", {}, "now"));
  const element = make("figure", { class: "chart" }, caption, plot, ago);
  return { element, draw, point };
}

/** Split the values into runs without gaps. A gap is a second without a value. */
function runsOf(values) {
  const runs = [];
  let run = null;
  values.forEach((value, x) => {
    if (value === null) run = null;
    else if (run === null) runs.push((run = [[x, value]]));
    else run.push([x, value]);
  });
  return runs;
}
