// The time format of the page.

/** The time of day, with the date unless it is today. */
export function clock(ms) {
  const then = new Date(ms);
  const isToday = then.toDateString() === new Date().toDateString();
  return isToday ? then.toLocaleTimeString() : `${then.toLocaleDateString()} ${then.toLocaleTimeString()}`;
}
