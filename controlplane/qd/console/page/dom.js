// Functions that create and update elements. Data from the cluster is always inserted as text, never as markup.

/** The element with this id. */
export const at = (id) => document.getElementById(id);

/** Create an element with these attributes. The children are elements or strings. */
export function make(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

/** Set the text of an element if it differs, because screen readers announce every change. */
export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const CODE = /`([^`]+)`/;
const COMMAND = /`((?:qd|kubectl) [^`]+)`/;
/** Element → its text with the backticks. */
const sources = new WeakMap();

function sayParts(element, text, pattern) {
  if (sources.get(element) === text) return;
  sources.set(element, text);
  element.replaceChildren(...text.split(pattern).map((part, n) => (n % 2 ? make("code", {}, part) : part)));
}

/** Set a text that Quarterdeck wrote, and show the parts between backticks as code. */
export function sayCode(element, text) {
  sayParts(element, text, CODE);
}

/** Set a text that a user may have written. It stays as typed, except that a quoted command is shown as code. */
export function sayMessage(element, text) {
  sayParts(element, text, COMMAND);
}

/** Set a summary. Each part is a text, or a text and its state. Parts that are not true are left out. */
export function saySum(element, ...parts) {
  sync(element, [...parts.filter(Boolean).map((part) => [part].flat()).entries()], {
    key: ([n]) => `${n}`,
    create: () => make("span"),
    update: (span, [, [text, state = ""]]) => {
      sayMessage(span, `${text} `);
      span.dataset.state = state;
    },
  });
}

/** "1 pod" or "2 pods". */
export function counted(count, noun) {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** "and 2 more", or nothing. */
export function more(count) {
  return count ? `and ${count} more` : "";
}

/** Make a button switch its attribute aria-expanded, and call `changed` after each click. */
export function toggle(button, changed) {
  button.addEventListener("click", () => {
    button.setAttribute("aria-expanded", `${!isExpanded(button)}`);
    changed();
  });
  return button;
}

export function isExpanded(button) {
  return button.getAttribute("aria-expanded") === "true";
}

/**
 * Update the children of `parent` so that there is one for each of the `items`, in the same order. The element of an
 * existing key is reused, so that it keeps the focus and current clicks. An element that is moved loses the focus, so
 * the others are moved around the one that has it.
 */
export function sync(parent, items, { key, create, update }) {
  const wanted = new Set(items.map(key));
  for (const child of [...parent.children]) if (!wanted.has(child.dataset.key)) child.remove();
  const there = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  for (const item of items) {
    let child = there.get(key(item));
    if (child === undefined) {
      child = create(item);
      child.dataset.key = key(item);
    }
    while (child !== next && child.contains(document.activeElement)) {
      const passed = next;
      next = next.nextElementSibling;
      parent.append(passed);
    }
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
    update(child, item);
  }
}
