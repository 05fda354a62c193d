// A dialog with the details of a pod: its status, its events and the last lines of its logs. The details are updated
// while the dialog is open.

import { at, make, say, sayMessage, sync } from "./dom.js";
import { clock } from "./time.js";

const AGAIN_MS = 3000;

/** Show events in a list, the newest first. */
export function showEvents(list, events) {
  sync(list, events, {
    key: (event) => event.id,
    create: () => make("li", {}, make("time"), " ", make("b"), " ", make("span")),
    update: (item, event) => {
      say(item.querySelector("time"), clock(event.at_ms));
      say(item.querySelector("b"), `${event.about}: ${event.reason}`);
      sayMessage(item.querySelector("span"), event.message + (event.count > 1 ? ` (${event.count} times)` : ""));
      item.dataset.state = event.warning ? "bad" : "";
    },
  });
}

function showLogs(item, logs) {
  sync(item.querySelector("div"), logs, {
    key: (log) => `${log.previous}`,
    create: () => make("div", {}, make("p", { class: "quiet" }), make("pre", { tabindex: "0" })),
    update: (block, log) => {
      const whose = log.previous ? "Log of the previous container" : "Log";
      say(block.querySelector("p"), log.error ? `${whose}: it cannot be read: ${log.error}` : `${whose}, last lines:`);
      const text = block.querySelector("pre");
      text.hidden = log.error !== "" && log.text === "";
      if (text.textContent === (log.text || "(empty)")) return;
      say(text, log.text || "(empty)");
      text.scrollTop = text.scrollHeight;
    },
  });
}

function draw(pod) {
  const where = pod.node ? ` on ${pod.node}` : ", on no node yet";
  const status = pod.says === pod.status ? pod.status : `${pod.status} (${pod.says})`;
  const asOf = `As of ${clock(pod.as_of_ms ?? Date.now())}${pod.as_of_ms ? ": this page cannot confirm newer changes" : ""}`;
  say(at("pod-is"), `${status}${where}${pod.message && `: ${pod.message}`}. ${asOf}.`);
  at("pod").toggleAttribute("data-old", pod.as_of_ms !== null);
  sync(at("pod-conditions"), pod.conditions, {
    key: (condition) => condition.type,
    create: () => make("li"),
    update: (item, condition) => say(item, `Not ${condition.type}${condition.says && `: ${condition.says}`}`),
  });
  sync(at("pod-containers"), pod.containers, {
    key: (container) => container.name,
    create: (container) => make("li", {}, make("h3", {}, `Container ${container.name}`), make("p"), make("div")),
    update: (item, container) => {
      say(item.querySelector("p"), container.state);
      showLogs(item, container.logs);
    },
  });
  at("pod-events").dataset.none = pod.no_events ? `They cannot be read: ${pod.no_events}` : "None.";
  showEvents(at("pod-events"), pod.events);
}

/** A button that opens the details of a pod. Its text leaves out the namespace "default". */
export function podButton(key, headers, prefix = "") {
  const button = make("button", { type: "button", class: "plain", title: key }, prefix + key.replace(/^default\//, ""));
  button.addEventListener("click", () => openPod(key, headers));
  return button;
}

/** Show the pod with the key NAMESPACE/NAME until the dialog is closed. */
async function openPod(key, headers) {
  const [namespace, name] = key.split("/");
  const dialog = at("pod");
  say(at("pod-title"), `Pod ${key}`);
  say(at("pod-is"), "Reading…");
  for (const id of ["pod-conditions", "pod-containers", "pod-events"]) at(id).replaceChildren();
  delete at("pod-events").dataset.none;
  dialog.showModal();
  const closed = new AbortController();
  dialog.addEventListener("close", () => closed.abort(), { once: true });
  while (!closed.signal.aborted) {
    let failure = "";
    try {
      const signal = AbortSignal.any([closed.signal, AbortSignal.timeout(3 * AGAIN_MS)]);
      const response = await fetch(`pod?${new URLSearchParams({ namespace, name })}`, { headers, signal });
      if (response.ok) draw(await response.json());
      else failure = await response.text();
    } catch {
      failure = "the console does not answer";
    }
    if (closed.signal.aborted) return;
    if (failure) {
      dialog.toggleAttribute("data-old", true);
      say(at("pod-is"), `It cannot be read now: ${failure}`);
    }
    await new Promise((go) => setTimeout(go, AGAIN_MS));
  }
}
