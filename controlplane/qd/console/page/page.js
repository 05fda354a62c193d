// The page of the console. It reads a stream from its server (controlplane/qd/console/server.py), which sends the sections
// that have changed, and shows them. The page stores only the latest version of each section.

import { timeAxis } from "./axis.js";
import { curve } from "./curve.js";
import { at, counted, make, more, say, sayCode, sayMessage, saySum, sync } from "./dom.js";
import { nodesSection } from "./nodes.js";
import { podButton, showEvents } from "./pod.js";
import { isSelected, none, showAutoscalers, showServices, showWorkloads } from "./tables.js";
import { clock } from "./time.js";

const AGAIN_MS = 1000;
/** The server sends a line each second. After this time without a line, the page marks its content as outdated. */
const OLD_MS = 3000;
/** After this time without a line, the page opens a new stream. */
const DEAD_MS = 10000;
const ENDED = "The console has ended. Start it again with `qd console`, and open its new address.";
const headers = { Authorization: `Bearer ${location.hash.slice(1)}` };

/** The latest version of each section, by name. */
const seen = {};
/** The time of the last line, by the browser's clock (`at`) and by the server's (`ms`). `isOld`: it is too long ago. */
const heard = { at: 0, ms: 0, isOld: false };

// -- sections ---------------------------------------------------------------------------------------------------------

function tile(id, figure, why, state = "") {
  const [first, second] = at(id).querySelectorAll("dd");
  say(first, figure);
  sayCode(second, heard.isOld ? `As of ${clock(heard.ms)}. ${why}` : why);
  at(id).dataset.state = state;
}

function seconds(value) {
  return `${value.toFixed(value < 10 ? 2 : 0)} s`;
}

const TROUBLE = { refused: "Access denied", certificate: "Wrong certificate", unreachable: "Unreachable" };

/** A warning if too few replicas answer, or if the loss of one more replica would stop writes. */
function risk({ answering, voters, needed, spare, external }) {
  if (answering < needed) return ` Only ${answering} of ${voters} control-plane replicas answer this console.`;
  if (voters === 1 && !external) return " Its loss stops writes.";
  return spare === 0 ? " One more loss stops writes." : "";
}

function showServing({ serving, replicas }) {
  const { trouble, answering, voters, needed, leader, spare } = replicas;
  const count = `${answering} of ${counted(voters, "control-plane replica")} ${answering === 1 ? "answers" : "answer"}`;
  const state = spare > 0 || voters === 1 ? "good" : "unsure";
  if (heard.isOld) {
    tile("serving", "Unknown", "This page gets no updates.");
  } else if (replicas.rows === undefined) {
    tile("serving", "…", "The control-plane replicas are being asked.");
  } else if (serving.serves && answering < needed) {
    tile("serving", "Yes", `A write was answered in the last second; ${count} this console.`, "unsure");
  } else if (serving.serves) {
    tile("serving", "Yes", `Writes are answered; ${count}.${risk(replicas)}`, state);
  } else if (trouble) {
    tile("serving", TROUBLE[trouble.kind], trouble.says, "bad");
  } else if (serving.refused) {
    const why = ` This page may not try a write: ${serving.refused}`;
    if (!leader) tile("serving", "Unknown", `${count}, and no majority agrees on a leader.${why}`, "bad");
    else if (!serving.reads) tile("serving", "Unknown", `${count}, but no read confirms a majority.${why}`, "unsure");
    else tile("serving", "Yes", `${count}, and a majority has a leader.${risk(replicas)}${why}`, state);
  } else if (serving.serves === null) {
    tile("serving", "…", "The first write is under way.");
  } else {
    const why = answering < needed ? `, and ${needed} must.` : ".";
    tile("serving", "No", `No write was answered for ${seconds(serving.waiting_s)}. ${count}${why}`, "bad");
  }
  showLeader(replicas, serving);
}

const RECENT_S = 15;

/** Show the current pause, or else the leader's figure for the last fail-over, or else this page's own measurement. */
function showPause({ serving, replicas: { failover }, curves: { pause_s: pauses } }) {
  const show = (title, ...content) => {
    say(at("pause").querySelector("dt"), title);
    tile("pause", ...content);
  };
  const own = `This page makes a small write every ${serving.period_s}\u00a0s.`;
  const ended = failover && `Until ${clock(failover.ended_ms)}, as the leader measured it.`;
  const recent = pauses.slice(-RECENT_S).filter((pause) => pause !== null);
  const longest = `Longest pause in the last ${RECENT_S} s`;
  if (serving.serves === false) show("Pause of writes", seconds(serving.waiting_s), `It goes on. ${own}`, "bad");
  else if (failover) show("Pause at the last fail-over", seconds(failover.pause_s), ended);
  else if (serving.refused) show(longest, "Unknown", "Not measured: this page has no permission to write.");
  else show(longest, recent.length ? seconds(Math.max(...recent)) : "…", own);
}

function showLeader({ rows, leader, term, trouble, answering, voters, needed }, { serves }) {
  if (rows === undefined) tile("leader", "…", "");
  else if (leader) tile("leader", leader, `Term ${term}: each election begins a new one.`);
  else if (trouble) tile("leader", "Unknown", "No control-plane replica answers this console.", "bad");
  else if (answering < needed) tile("leader", "Unknown", `Only ${answering} of ${voters} replicas answer here.`, "bad");
  else if (serves) tile("leader", "Unknown", "The replicas have not named one to this console yet.", "unsure");
  else tile("leader", "Nobody", "No majority of the replicas agrees on one.", "bad");
}

const SERVE = { yes: "Yes", partly: "Partly", no: "No", none: "None yet", unknown: "Unknown" };

function showApplications({ applications: { serve, state, why, evidence }, access }) {
  const namespace = at("namespace").value.trim();
  const scope = namespace ? "Only this namespace." : access.limited ? "Only your namespaces." : "";
  if (heard.isOld) tile("applications", "Unknown", "This page gets no updates.");
  else if (serve === "none" && namespace) tile("applications", "None", "No Service or workload should run in this namespace.");
  else tile("applications", SERVE[serve], [evidence && scope, why, evidence].filter(Boolean).join(" "), state);
}

/** A new problem is unfolded if it is the first one, or if fewer than this many are. Its heading is always visible. */
const UNFOLDED = 3;
const PODS_NAMED = 2;

/** Show all problems with their reason, remedy and start time. */
function showProblems({ problems: { rows, elsewhere }, access, applications, replicas, serving }) {
  const asOf = access.as_of_ms;
  const isBlind = heard.isOld || applications.serve === "unknown" || replicas.trouble !== null || serving.serves === false;
  at("problems").dataset.state = rows.length + elsewhere > 0 ? "bad" : "";
  if (rows.length) saySum(at("problems-sum"), counted(rows.length, "problem"));
  else if (isBlind) saySum(at("problems-sum"), "Unknown.");
  else saySum(at("problems-sum"), elsewhere ? "Nothing that matches." : ["Nothing.", "good"]);
  sync(at("problems").querySelector("ul"), rows, {
    key: (row) => row.id,
    create: (row) => make("li", {}, make(
      "details", row === rows[0] || at("problems").querySelectorAll("[open]").length < UNFOLDED ? { open: "" } : {},
      make("summary", {}, make("b"), " ", make("time")),
      make("p"), make("p", { class: "remedy" }), make("p", { class: "who" }),
    )),
    update: (item, row) => {
      const count = row.pods.length + row.more;
      const isOld = asOf !== null && row.cached;
      item.toggleAttribute("data-old", isOld);
      const status = (isOld ? `at ${clock(asOf)} ` : "") + row.status;
      const heading = [`${count > 1 ? `${count} pods of ` : ""}${row.about}`, status].filter(Boolean).join(": ");
      const [reason, remedy, who] = item.querySelectorAll("p");
      sayCode(item.querySelector("b"), row.about ? heading : row.reason);
      (row.cached ? sayMessage : sayCode)(reason, row.about ? row.reason : "");
      say(item.querySelector("time"), row.since_ms ? `since ${clock(row.since_ms)}` : "");
      sayCode(remedy, row.remedy);
      sync(who, row.pods.slice(0, PODS_NAMED), {
        key: (pod) => pod,
        create: (pod) => podButton(pod, headers, "Events and log of "),
        update: () => {},
      });
      who.dataset.more = more(count - who.children.length);
    },
  });
  say(at("problems-elsewhere"), elsewhere ? `${elsewhere} more outside this namespace or search.` : "");
}

/** Show which objects the user may read, and whether they are up to date. */
function showAccess({ access }) {
  const asOf = access.as_of_ms;
  const old = asOf === null ? "" : `As of ${clock(asOf)}: this page cannot confirm newer changes.`;
  for (const section of document.querySelectorAll(".objects")) {
    section.toggleAttribute("data-old", old !== "");
    section.querySelector(".as-of").hidden = old === "";
    say(section.querySelector(".as-of"), old);
  }
  sync(at("namespaces"), access.namespaces, {
    key: (name) => name,
    create: (name) => make("option", { value: name }),
    update: () => {},
  });
  for (const id of ["nodes", "events"]) at(id).dataset.none = none(access, id);
}

/** The last killed leader, with its term and the time. The button is disabled until there is a new leader. */
let killed = null;
const KILL_AGAIN_MS = 3000;

function mayKill({ leader, term }) {
  if (!leader) return false;
  return killed === null || (Date.now() - killed.at > KILL_AGAIN_MS && (leader !== killed.leader || term !== killed.term));
}

function showActions({ machine, replicas }) {
  at("faults").hidden = machine === null;
  const stopped = Object.values(machine?.processes ?? {}).filter((state) => state === "stopped");
  at("kill-leader").disabled = !mayKill(replicas);
  at("restore").disabled = stopped.length + (machine?.links.cut.length ?? 0) === 0;
  const broken = machine?.broken ?? [];
  at("broken").hidden = broken.length === 0;
  sync(at("broken").querySelector("ul"), broken, {
    key: (line) => line,
    create: () => make("li"),
    update: sayCode,
  });
}

/** Show which links can be cut, and which ones are cut. */
function showLinks({ machine }) {
  const { missing, cut } = machine?.links ?? { missing: "", cut: [] };
  at("links").hidden = machine === null || missing !== "";
  at("no-links").hidden = missing === "";
  sayCode(at("no-links"), missing);
  for (const id of ["one", "other"]) {
    sync(at(id), Object.keys(machine?.processes ?? {}), {
      key: (name) => name,
      create: (name) => make("option", {}, name),
      update: () => {},
    });
  }
  if (at("one").value === at("other").value) at("other").selectedIndex = at("one").selectedIndex === 0 ? 1 : 0;
  sync(at("links").querySelector("ul"), cut, {
    key: (ends) => ends.join(" "),
    create: (ends) => {
      const button = make("button", { type: "button" }, `Mend the link between ${ends.join(" and ")}`);
      button.addEventListener("click", () => act(button, [["mend", ...ends]]));
      return make("li", {}, button);
    },
    update: () => {},
  });
}

const SAYS = {
  "": ["", "So far:"],
  PASS: ["good", "PASS: every check held."],
  FAIL: ["bad", "FAIL: a check did not hold."],
  INCONCLUSIVE: ["unsure", "INCONCLUSIVE: the run proves nothing; the report says why. On a busy computer, try --slack 10."],
};

/** Show the current chaos run and its result so far. */
function showRun({ machine }) {
  const run = machine?.run ?? null;
  at("run").hidden = run === null;
  if (run === null) return;
  const [state, verdict] = SAYS[run.verdict] ?? ["", run.verdict];
  at("run").dataset.state = state;
  say(at("run-title"), run.verdict ? "The last chaos run" : `A chaos run is under way: ${run.trial || "it begins"}`);
  say(at("run").querySelector(".figure"), verdict);
  sync(at("checks"), [...run.checks.entries()], {
    key: ([n]) => `${n}`, // the index, because two texts may differ only in a number
    create: () => make("li", {}, make("b", { class: "status" }), " ", make("span")),
    update: (item, [, check]) => {
      item.dataset.state = check.state;
      say(item.querySelector("b"), { good: "holds", bad: "not met" }[check.state] ?? "not judged");
      sayMessage(item.querySelector("span"), check.says);
    },
  });
  say(at("report"), run.report && `The whole report: ${run.report}`);
  sync(at("earlier"), run.earlier ?? [], {
    key: (earlier) => earlier.run,
    create: () => make("li"),
    update: (item, earlier) => say(item, `Before: ${earlier.run}: ${earlier.verdict}`),
  });
}

const curves = [
  ["writes", curve("Writes per second, all clients", "", 0)],
  ["slowest_ms", curve("Time that a small write takes", " ms", 0)],
  ["pause_s", curve("Pause between small writes", " s", 2)],
];
at("curves").append(...curves.map(([, { element }]) => element));
const axis = timeAxis(at("curves"), (second) => {
  for (const [, { point }] of curves) point(second);
  const ago = Math.round(axis.get("--span") - (second ?? 0));
  say(at("then"), second === null ? POINT : `At ${clock(Date.now() - 1000 * ago)}`);
});
const POINT = "Point at a curve to see the figures of that moment.";
say(at("then"), POINT);
at("curves").addEventListener("pointerleave", () => axis.mark(null));

function showCurves({ curves: values }) {
  for (const [name, value] of [["--from", 0], ["--span", values.writes.length - 1], ["--whole", values.writes.length - 1]]) {
    at("curves").style.setProperty(name, value);
  }
  for (const [name, { draw }] of curves) draw(values[name], values.marks.map((mark) => mark.second));
  sync(at("marks"), values.marks, {
    key: (mark) => `${mark.at_ms} ${mark.what}`,
    create: (mark) => make("li", {}, make("time", {}, clock(mark.at_ms)), ` ${mark.what}`),
    update: () => {},
  });
}

/** The reason why a replica does not answer. */
function silence(row, machine) {
  const state = Object.hasOwn(machine?.processes ?? {}, row.name) ? machine.processes[row.name] : "";
  return { stopped: "stopped", frozen: "frozen" }[state] ?? "does not answer";
}

/** A button that kills or restarts a local process. It is hidden if there is no such process. */
function breaker(name) {
  const button = make("button", { type: "button", class: "breaker" });
  button.addEventListener("click", () => act(button, [[button.dataset.action, name]]));
  return button;
}

function showBreaker(button, name, machine) {
  // Check own properties only, because a node may be named "constructor".
  const state = Object.hasOwn(machine?.processes ?? {}, name) ? machine.processes[name] : undefined;
  button.hidden = state === undefined;
  button.dataset.action = state === "stopped" ? "start" : "kill";
  button.classList.toggle("danger", state !== "stopped");
  say(button, state === "stopped" ? `Put ${name} back` : `Kill ${name}`);
}

const ALONE = "Each holds the whole state. A write counts once a majority has it on disk.";
const OVER_ETCD = "The state is in an etcd cluster. Any of these serves it; the one that leads runs the controllers.";

function showReplicas({ replicas, machine }) {
  say(at("replicas-are"), replicas.external ? OVER_ETCD : ALONE);
  sync(at("replicas"), replicas.rows ?? [], {
    key: (row) => row.name,
    create: (row) => {
      const cells = ["", "number term", "number"].map((name) => make("td", { class: name }));
      return make("tr", {}, make("th", { scope: "row" }, row.name), ...cells, make("td", {}, breaker(row.name)));
    },
    update: (line, row) => {
      const [state, term, behind] = line.querySelectorAll("td");
      const leads = row.name === replicas.leader;
      say(state, row.role === "leader" && !leads ? "claims to lead" : row.role || silence(row, machine));
      say(term, `${row.term ?? "–"}`);
      say(behind, `${row.behind ?? "–"}`);
      line.dataset.state = leads && row.role ? "leads" : row.role ? "" : "bad";
      showBreaker(line.querySelector("button.breaker"), row.name, machine);
    },
  });
}

/** Show the callers with the most refused requests, then those with the highest load. */
function showCallers({ replicas }) {
  const callers = replicas.callers ?? [];
  const limited = new Set(callers.filter((one) => one.refused).map((one) => one.caller));
  if (limited.size) saySum(at("callers-sum"), [`Requests of ${counted(limited.size, "caller")} are refused.`, "bad"]);
  else saySum(at("callers-sum"), replicas.trouble === null ? "None is refused." : "Unknown.");
  sync(at("callers"), [...callers.entries()], {
    key: ([n]) => `${n}`,
    create: () => make("tr", {}, ...["", "", "number", "number", "number"].map((name) => make("td", { class: name }))),
    update: (line, [, { caller, operation, started, refused, percent }]) => {
      [caller, operation, started, refused, `${percent} %`].forEach((text, n) => say(line.children[n], `${text}`));
      line.dataset.state = refused ? "bad" : "";
    },
  });
}

/** Show the data at risk, the recovery points of the backups, and the last restore trials. */
function showBackups({ backups = {}, replicas }) {
  const facts = Object.entries(backups).map(([key, text]) => [key === "place" ? "location" : key, text]);
  if (replicas.rows) facts.unshift(["data at risk", replicas.data_at_risk ?? "unknown: this page cannot read the leader's figure"]);
  at("backups").hidden = facts.length === 0;
  sync(at("backups").querySelector("ul"), facts, {
    key: ([heading]) => heading,
    create: ([heading]) => make("li", {}, make("b", {}, `${heading}:`), " ", make("span")),
    update: (item, [, text]) => sayMessage(item.querySelector("span"), text),
  });
}

/** Show the other local processes: members of etcd if it is the store, and processes that have not joined yet. */
function showOthers({ machine, replicas, nodes, access }) {
  const shown = new Set([...(replicas.rows ?? []), ...nodes.rows].map((row) => row.name));
  const isComplete = !access.loading && nodes.more === 0 && !isSelected(); // otherwise it may be an omitted node
  const others = Object.entries(machine?.processes ?? {})
    .filter(([name, state]) => replicas.rows && !shown.has(name) && (isComplete || state !== "runs"));
  at("others").hidden = others.length === 0;
  sync(at("others").querySelector("ul"), others, {
    key: ([name]) => name,
    create: ([name]) => make(
      "li", {}, make("div", { class: "head" }, make("h3", {}, name, " ", make("span", { class: "status" })), breaker(name)),
    ),
    update: (card, [name, state]) => {
      say(card.querySelector(".status"), state);
      card.dataset.state = state === "runs" ? "good" : "bad";
      showBreaker(card.querySelector("button.breaker"), name, machine);
    },
  });
}

const showNodes = nodesSection({ podButton: (pod) => podButton(pod, headers), breaker, showBreaker });

const FAULTS = { failure: "Failure:", drain: "Drain:", both: "Failure or drain:" };
const SEVERITIES = { lasting: "bad", temporary: "unsure", note: "" };
const FORECASTS_MAX = 50;

/** Show a card for each machine with findings, and name the others. */
function showForecast({ forecast }) {
  at("forecast").hidden = !forecast;
  if (!forecast) return;
  const [about, rest] = at("forecast").querySelectorAll(":scope > p");
  const remarks = [...forecast.unread.map((text) => `Incomplete: ${text}.`), ...forecast.notes.map((text) => `Note: ${text}.`)];
  sayMessage(about, [`The forecast of ${clock(forecast.at_ms)}, for all namespaces.`, ...remarks].join(" "));
  const troubled = forecast.nodes.filter((node) => node.rows.length);
  const [lasting, temporary] = ["lasting", "temporary"]
    .map((severity) => troubled.filter((node) => node.rows.some((row) => row.severity === severity)).length);
  const machines = counted(forecast.nodes.length, "machine");
  const results = [
    lasting && [`${lasting} of ${machines} would cause lasting harm.`, "bad"],
    temporary && [`${temporary} of ${machines} would cause temporary harm.`, "unsure"],
    forecast.unread.length ? ["The forecast is incomplete.", "unsure"] : lasting + temporary === 0 && "No harm was found.",
    `As of ${clock(forecast.at_ms)}.`,
  ];
  const outdated = `Outdated: replicas or nodes have changed since ${clock(forecast.at_ms)}.`;
  saySum(at("forecast-sum"), ...(forecast.is_outdated ? [outdated] : results));
  at("forecast").toggleAttribute("data-old", forecast.is_outdated);
  sync(at("forecast").querySelector("ul"), troubled.slice(0, FORECASTS_MAX), {
    key: (node) => node.name,
    create: (node) => make("li", {}, make("h3", {}, node.name), make("ul", { class: "effects" }), make("p", { class: "quiet" })),
    update: (card, node) => {
      sync(card.querySelector("ul"), node.rows, {
        key: (row) => `${row.fault} ${row.text}`,
        create: (row) => make(
          "li", { "data-state": SEVERITIES[row.severity] }, make("b", { class: "status" }, FAULTS[row.fault]), " ", make("span"),
        ),
        update: (item, row) => sayMessage(item.lastElementChild, row.text),
      });
      sayCode(card.querySelector("p"), node.more ? `${more(node.more)}: \`qd forecast ${node.name}\`` : "");
    },
  });
  const calm = forecast.nodes.filter((node) => !node.rows.length).map((node) => node.name);
  const clear = `No findings${forecast.unread.length ? " in what could be read" : ""}: ${calm.join(", ")}`;
  const hidden = more(Math.max(0, troubled.length - FORECASTS_MAX));
  say(rest, [hidden, calm.length ? clear : ""].filter(Boolean).join(". "));
}

/** Show the Events, and the newest warning in the line that is visible while they are folded. */
function showRecent({ events, event_counts: { all, warnings }, access }) {
  const newest = events.find((event) => event.warning);
  saySum(
    at("events-sum"),
    all ? `${all} in all${warnings ? "," : ", no warning."}` : none(access, "events"),
    warnings && [`${counted(warnings, "warning")}.`, "unsure"],
    newest && `The newest, at ${clock(newest.at_ms)}: ${newest.reason} for ${newest.about}.`,
  );
  showEvents(at("events"), events);
  sayCode(at("events-more"), all > events.length ? `${more(all - events.length)}: \`kubectl events -A\`` : "");
}

/** Show the timeline, the newest entry first. */
function showTimeline({ timeline: { rows = [], all = 0, at_ms: readMs, error = "" } = {} }) {
  const newest = rows.length ? `${all} in all, the last at ${clock(rows[0].at_ms)}.` : "";
  say(at("timeline-sum"), error ? `Not current: ${error}.` : newest);
  sync(at("timeline").querySelector("ol"), rows, {
    key: (row) => row.id,
    create: () => make("li", {}, make("time"), " ", make("span"), " ", make("b")),
    update: (item, row) => {
      say(item.querySelector("time"), clock(row.at_ms));
      sayMessage(item.querySelector("span"), row.text);
      say(item.querySelector("b"), row.lasted && `(${row.lasted}${row.lasted === "ongoing" ? ` at ${clock(readMs)}` : ""})`);
      item.dataset.state = row.lasted === "ongoing" ? "bad" : "";
    },
  });
  sayCode(at("timeline").querySelector("p"), all > rows.length ? `${more(all - rows.length)}: \`qd timeline\`` : "");
}

const SECTIONS = [
  showServing, showPause, showApplications, showProblems, showAccess, showActions, showLinks, showRun, showCurves,
  showReplicas, showCallers, showOthers, showBackups, showNodes, showWorkloads, showAutoscalers, showServices,
  showForecast, showRecent, showTimeline,
];

function draw() {
  document.querySelector("main").toggleAttribute("data-old", heard.isOld);
  for (const section of SECTIONS) section(seen);
}

function show({ now_ms: ms, ...news }) {
  Object.assign(seen, news);
  Object.assign(heard, { at: Date.now(), ms, isOld: false });
  draw();
  document.querySelector("main").hidden = false;
  sayCode(at("connection"), "Live");
}

/** Show the reason why there are no updates, and mark the content as outdated. */
function age(why) {
  sayCode(at("connection"), heard.at ? `As of ${clock(heard.ms)}. ${why}` : why);
  if (heard.at && !heard.isOld) {
    heard.isOld = true;
    draw();
  }
}

// -- buttons ----------------------------------------------------------------------------------------------------------

/** Execute actions in order. Each has a name and the processes that it affects. Returns whether all were accepted. */
async function act(button, actions) {
  if (button.hasAttribute("aria-busy")) return true; // the previous click is still being handled
  button.setAttribute("aria-busy", "true");
  const answers = [];
  let isRefused = false;
  for (const [action, ...names] of actions) {
    try {
      const response = await fetch(action, { method: "POST", headers, body: JSON.stringify({ names }) });
      answers.push(await response.text());
      isRefused ||= !response.ok;
    } catch {
      answers.push("the console does not answer, so it is unknown whether this was done");
    }
  }
  at("done").dataset.at = `${clock(Date.now())}: `;
  sayCode(at("done"), `${answers.join("; ")}.`);
  button.removeAttribute("aria-busy");
  return !isRefused;
}

at("kill-leader").addEventListener("click", async (event) => {
  if (!mayKill(seen.replicas)) return;
  const { leader, term } = seen.replicas;
  killed = { leader, term, at: Date.now() };
  event.currentTarget.disabled = true;
  if (!(await act(event.currentTarget, [["kill", leader]]))) killed = null;
});
at("links").addEventListener("submit", (event) => {
  event.preventDefault();
  act(event.submitter, [["cut", at("one").value, at("other").value]]);
});
at("restore").addEventListener("click", (event) => {
  const { links, processes } = seen.machine;
  const stopped = Object.keys(processes).filter((name) => processes[name] === "stopped");
  act(event.currentTarget, [...links.cut.map((ends) => ["mend", ...ends]), ...stopped.map((name) => ["start", name])]);
});

// -- the stream -------------------------------------------------------------------------------------------------------

/** The current or last stream. Abort it to open a new one. */
let stream = new AbortController();
let openedAt = 0;

/** Show the content of a stream until it ends. */
async function follow(signal) {
  openedAt = Date.now();
  const selection = new URLSearchParams({ namespace: at("namespace").value.trim(), search: at("search").value.trim() });
  const response = await fetch(`live?${selection}`, { headers, signal });
  if (!response.ok) throw new Error(await response.text());
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) throw new Error(ENDED);
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) show(JSON.parse(line));
  }
}

/** Read streams while the page is visible. A hidden page has no stream, so the server measures nothing for it. */
async function live() {
  for (;;) {
    stream = new AbortController();
    const { signal } = stream;
    try {
      if (!document.hidden) await follow(signal);
    } catch (error) {
      if (!signal.aborted) age(error instanceof TypeError ? ENDED : error.message);
    }
    if (document.hidden) await visible();
    else if (!signal.aborted) await new Promise((go) => setTimeout(go, AGAIN_MS));
  }
}

function visible() {
  return new Promise((go) => document.addEventListener("visibilitychange", go, { once: true }));
}

// The address of a restarted console differs only in its secret, so the browser does not load the page by itself.
addEventListener("hashchange", () => location.reload());

document.addEventListener("visibilitychange", () => document.hidden && stream.abort());

setInterval(() => {
  const now = Date.now();
  if (heard.at && now - heard.at > OLD_MS && !heard.isOld) age("The console does not answer.");
  if (!document.hidden && now - Math.max(heard.at, openedAt) > DEAD_MS) stream.abort();
}, 500);

// -- namespace and search (stored in the URL) -------------------------------------------------------------------------

const FIELDS = ["namespace", "search"];
for (const id of FIELDS) at(id).value = new URLSearchParams(location.search).get(id) ?? "";

let typing = 0;
at("selection").addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(() => {
    const said = new URLSearchParams(FIELDS.map((id) => [id, at(id).value.trim()]).filter(([, value]) => value));
    history.replaceState(null, "", `${location.pathname}${said.size ? `?${said}` : ""}${location.hash}`);
    stream.abort();
  }, 250);
});
at("selection").addEventListener("submit", (event) => event.preventDefault());

live();
