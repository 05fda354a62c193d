// The nodes and their pods. A small cluster shows the name of each pod. A larger one shows a sign for each pod, and
// names only the failing pods, until the user asks for a node's list.

import { at, counted, isExpanded, make, more, say, saySum, sync, toggle } from "./dom.js";
import { isSelected } from "./tables.js";

/** All pods are named if their cards, three in a row, need at most this many lines. */
const LINES_MAX = 14;
/** With more nodes than this, the cards are small or tiny, and only count their failing pods. */
const LARGE_CARDS_MAX = 6;
const SMALL_CARDS_MAX = 18;
const FAILING_NAMED = 3;
/** The signs differ in shape too, for users who cannot tell the colours apart. */
const SIGNS = { bad: "▲", unsure: "□", good: "■" };
const SIGNS_MAX = 300;

const running = ({ states }) => states.bad + states.unsure + states.good;

function summary({ nodes, access }) {
  const { states, count, down } = nodes;
  if (access.refused.pods) return [`Access denied: ${access.refused.pods}. If you may read another namespace, name it above.`];
  if (access.loading) return ["The pods are not read yet."];
  const match = isSelected() ? " that match" : "";
  const be = (n) => (access.as_of_ms === null ? ["are", "is"] : ["were", "was"])[Number(n === 1)];
  const all = running(nodes);
  const where = down ? "" : `, on ${counted(count, "node")}`;
  return [
    down && [`${down} of ${counted(count, "node")} ${be(down)} down.`, "bad"],
    all ? `${states.good} of ${counted(all, "pod")}${match} ${be(all)} ready${where}.` : `There are no running pods${match}.`,
    states.bad && [`${states.bad} failing.`, "bad"],
    access.limited && `You may read only the namespaces ${access.namespaces.join(", ")}.`,
  ];
}

/** Describe the nodes beyond the server's limit. */
function omitted({ rows, waiting, states, more: count, more_bad: down }) {
  if (count === 0) return [];
  const failing = [waiting, ...rows.map((row) => row.pods)].reduce((rest, pods) => rest - pods.states.bad, states.bad);
  return [
    `The search finds ${counted(count, "more node")}${down || failing ? "." : ". None is down or has a failing pod."}`,
    down && [`${down} of them ${down === 1 ? "is" : "are"} down.`, "bad"],
    failing && [`They have ${counted(failing, "failing pod")}.`, "bad"],
  ];
}

function sizeOf(count) {
  return count <= LARGE_CARDS_MAX ? "large" : count <= SMALL_CARDS_MAX ? "small" : "tiny";
}

function stateOf({ name, serves, status, pods }) {
  if (name === "") return pods.states.bad ? "bad" : "unsure";
  if (serves === null) return "";
  return serves ? (status === "Ready" ? "good" : "unsure") : "bad";
}

/** Return a function that shows the section. The arguments create and update the buttons of the page. */
export function nodesSection({ podButton, breaker, showBreaker }) {
  let last = null;

  function create(node) {
    const title = make("h3", {}, node.name || "Waiting pods", " ", make("span", { class: "status" }));
    const signs = Object.keys(SIGNS).map((state) => make("span", { "data-state": state }));
    const all = toggle(make("button", { type: "button", class: "plain all", "aria-expanded": "false" }), () => show(last));
    return make(
      "li", {}, make("div", { class: "head" }, title, ...(node.name ? [breaker(node.name)] : [])), all,
      make("p", { class: "signs", "aria-hidden": "true" }, ...signs), make("ul", { class: "pods" }), make("p", { class: "quiet" }),
    );
  }

  function showPods(card, { name, pods }, size, access) {
    const isRoomy = size === "roomy";
    const [all, signs, list, rest] = [...card.children].slice(1);
    const total = pods.rows.length + pods.more;
    const isWhole = isRoomy || isExpanded(all);
    const named = pods.rows.filter((pod) => pod.state === "bad").slice(0, size === "large" ? FAILING_NAMED : 0);
    const focused = list.querySelector(":scope > :focus-within")?.dataset.key; // it stays, even if it recovers
    const rows = pods.rows.filter((pod) => isWhole || named.includes(pod) || pod.name === focused);
    all.hidden = signs.hidden = isRoomy || total === 0;
    const ready = `${pods.states.good} of ${running(pods)}`;
    say(all, size === "tiny" ? ready : `${ready} ready`);
    all.setAttribute("aria-label", `${name || "Waiting pods"}: ${ready} ready`);
    for (const span of signs.children) {
      say(span, SIGNS[span.dataset.state].repeat(Math.min(pods.states[span.dataset.state], SIGNS_MAX)));
    }
    sync(list, rows, {
      key: (pod) => pod.name,
      create: (pod) => make("li", {}, podButton(pod.name), " ", make("span", { class: "status" })),
      update: (item, pod) => {
        say(item.lastElementChild, (access.as_of_ms === null ? "" : "was: ") + pod.says);
        item.dataset.state = pod.state;
      },
    });
    const failing = pods.states.bad - rows.filter((pod) => pod.state === "bad").length;
    if (total === 0) say(rest, access.refused.pods ? "" : `no pods${isSelected() ? " that match" : ""}`);
    else if (isWhole) say(rest, pods.more ? `${more(pods.more)}${failing ? `, ${failing} failing` : ""}; use the search` : "");
    else say(rest, failing ? `${rows.length ? more(failing) : failing} failing` : "");
    rest.classList.toggle("failing", failing > 0);
    card.classList.toggle("wide", rows.length > 0);
  }

  function show(seen) {
    last = seen;
    const { nodes, machine, access } = seen;
    saySum(at("pods"), ...summary(seen));
    const waiting = { name: "", status: "no node yet", serves: false, pods: nodes.waiting };
    const cards = nodes.waiting.rows.length ? [...nodes.rows, waiting] : nodes.rows;
    const longest = Math.max(0, ...cards.map(({ pods }) => pods.rows.length));
    const size = Math.ceil(cards.length / 3) * (longest + 2) <= LINES_MAX ? "roomy" : sizeOf(nodes.rows.length);
    at("nodes").dataset.size = size;
    sync(at("nodes"), cards, {
      key: (node) => node.name,
      create,
      update: (card, node) => {
        const unread = access.refused.nodes ? "its state is unknown: you may not read nodes" : "no node of this name";
        // The cluster needs some seconds to notice that an agent has stopped.
        const process = Object.hasOwn(machine?.processes ?? {}, node.name) ? machine.processes[node.name] : "runs";
        const isUnnoticed = node.serves && process !== "runs";
        const was = isUnnoticed ? `${process}, was ` : node.name && access.as_of_ms !== null ? "was " : "";
        say(card.querySelector("h3 .status"), node.serves === null ? unread : was + node.status.replaceAll(",", ", "));
        card.dataset.state = isUnnoticed ? "bad" : stateOf(node);
        showPods(card, node, size, access);
        if (node.name) showBreaker(card.querySelector("button.breaker"), node.name, machine);
      },
    });
    saySum(at("nodes-more"), ...omitted(nodes));
  }
  return show;
}
