// The tables of workloads, autoscalers and Services. A long table shows its first rows and all rows with trouble, until
// the user asks for the rest.

import { at, isExpanded, make, more, say, sayMessage, saySum, sync, toggle } from "./dom.js";

const FIRST_ROWS = 6;

/** The reason why a list of these resources is empty. */
export function none(access, ...resources) {
  const refused = resources.filter((resource) => access.refused[resource]);
  if (refused.length === resources.length) return `Access denied: ${access.refused[refused[0]]}`;
  if (access.loading) return "Not read yet.";
  return isSelected() ? "None that match." : "None.";
}

/** Whether the user has entered a namespace or a search. */
export function isSelected() {
  return Boolean(at("namespace").value.trim() || at("search").value.trim());
}

/**
 * Return a function that shows a section in the table with this id. `cells` are the classes of the cells after the
 * name, and `fill` sets their content.
 */
function table(id, { resources, about, cells, fill }) {
  let last = null;
  const all = toggle(at(`${id}-all`), () => show(last));

  function show(seen) {
    last = seen;
    const { access, [id]: { rows, more: omitted, more_bad: omittedBad } } = seen;
    const brief = rows.filter((row, n) => n < FIRST_ROWS || row.state === "bad" || row.state === "unsure");
    at(id).closest(".scroll").hidden = rows.length === 0;
    sync(at(id), isExpanded(all) ? rows : brief, {
      key: (row) => `${row.kind} ${row.name}`,
      create: (row) => make("tr", {}, make("th", { scope: "row" }, row.name), ...cells.map((name) => make("td", { class: name }))),
      update: (line, row) => {
        line.dataset.state = row.state;
        fill(line.querySelectorAll("td"), row);
      },
    });
    all.hidden = brief.length === rows.length;
    say(all, isExpanded(all) ? `Show fewer ${id}` : `Show ${rows.length - brief.length} more of the ${id}`);
    const failing = omittedBad ? `, ${omittedBad} of them with problems` : "";
    say(at(`${id}-more`), omitted ? `The search finds ${omitted} more${failing}.` : "");
    const bad = rows.filter((row) => row.state === "bad").length + omittedBad;
    const unread = resources.filter((resource) => access.refused[resource]);
    saySum(
      at(`${id}-sum`),
      bad && [`${bad} of ${rows.length + omitted} ${bad === 1 ? "has a problem" : "have problems"}.`, "bad"],
      rows.length ? about : none(access, ...resources),
      unread.length > 0 && unread.length < resources.length && `You may not read ${unread.join(", ")}.`,
    );
  }
  return show;
}

function showState(cell, status, reason) {
  if (cell.children.length === 0) cell.append(make("span", { class: "status" }), " ", make("span", { class: "quiet" }));
  say(cell.firstElementChild, reason ? `${status}:` : status);
  sayMessage(cell.lastElementChild, reason);
}

export const showWorkloads = table("workloads", {
  resources: ["deployments", "statefulsets", "daemonsets", "jobs"],
  about: "Each runs a number of pods, and replaces those that fail.",
  cells: ["quiet", "number", ""],
  fill: ([kind, pods, state], row) => {
    say(kind, row.kind);
    say(pods, `${row.ready} of ${row.wanted} ${row.kind === "Job" ? "done" : "ready"}`);
    showState(state, row.status, row.reason);
  },
});

export const showAutoscalers = table("autoscalers", {
  resources: ["horizontalpodautoscalers"],
  about: "Each adds or removes pods to keep a metric at its target.",
  cells: ["metrics", "number", "number", "number", ""],
  fill: ([metrics, pods, least, most, state], row) => {
    const lines = row.metrics.map(({ name, current, target }) => `${name}: ${current ?? "unknown"}, target ${target}`);
    say(metrics, [...lines, more(row.more_metrics)].filter(Boolean).join("\n"));
    const isMoving = row.desired !== row.current && row.state !== "bad";
    say(pods, isMoving ? `${row.current} → ${row.desired}` : `${row.current || (row.state === "bad" ? "–" : 0)}`);
    say(least, `${row.min}`);
    say(most, `${row.max}`);
    showState(state, row.status, row.reason);
    const name = metrics.previousElementSibling;
    if (name.children.length === 0) name.append(make("div", { class: "quiet" }));
    say(name.firstElementChild, row.target);
  },
});

export const showServices = table("services", {
  resources: ["services"],
  about: "Each is one address, which leads to whichever pods are ready.",
  cells: ["address", ""],
  fill: ([address, state], row) => {
    say(address, row.address);
    const count = row.targets.length + row.more;
    const leads = count ? `leads to ${row.targets[0]} ${more(count - 1)}`.trim() : "";
    showState(state, row.state === "good" ? `${count} ready` : row.status, row.reason || leads);
  },
});
