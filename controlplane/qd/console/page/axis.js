// A common time axis for all charts in an element. If the user points at a moment in one chart, that moment is marked
// in all of them. look.css computes the position of the mark from the variables of the element. The report of a chaos
// run embeds this file, so this file must not load other modules.

/**
 * `element` has the variables --from and --span, which define the visible part of the axis. `marked` is called with
 * each new moment, and with null when the mark is removed.
 */
export function timeAxis(element, marked) {
  const get = (name) => Number(element.style.getPropertyValue(name));

  /** The moment at the position of a pointer event on a chart. */
  function at(event) {
    const { left, width } = event.target.closest(".plot").getBoundingClientRect();
    return get("--from") + get("--span") * Math.min(1, Math.max(0, (event.clientX - left) / width));
  }

  function mark(moment) {
    element.toggleAttribute("data-marked", moment !== null);
    if (moment !== null) element.style.setProperty("--moment", moment);
    marked(moment);
  }

  for (const kind of ["pointermove", "pointerdown"]) {
    element.addEventListener(kind, (event) => event.target.closest(".plot") && mark(at(event)));
  }
  return { at, get, mark };
}
