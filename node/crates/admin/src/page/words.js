// Formats numbers, durations, times and lists for people.

const grouped = new Intl.NumberFormat('en');
const clock = new Intl.DateTimeFormat('en-GB', { hour: '2-digit', minute: '2-digit', second: '2-digit' });
const day = new Intl.DateTimeFormat('en-GB', { day: 'numeric', month: 'short' });

/** Written out in full, so that an operator can compare it with the JSON. */
export function count(number) {
  return grouped.format(number);
}

export function percent(share) {
  return `${(share * 100).toFixed(1)} %`;
}

export function time(date) {
  return clock.format(date);
}

/** The time; with the date if that is not today. */
export function moment(date) {
  const today = new Date().toDateString() === date.toDateString();
  return today ? time(date) : `${day.format(date)} ${time(date)}`;
}

/** Two units at most: 42 s, 3 m 05 s, 2 h 07 m, 5 d 3 h. */
export function duration(seconds) {
  const whole = Math.floor(seconds);
  if (whole < 60) return `${whole} s`;
  const two = (number) => String(number).padStart(2, '0');
  if (whole < 3_600) return `${Math.floor(whole / 60)} m ${two(whole % 60)} s`;
  if (whole < 86_400) return `${Math.floor(whole / 3_600)} h ${two(Math.floor((whole % 3_600) / 60))} m`;
  return `${Math.floor(whole / 86_400)} d ${Math.floor((whole % 86_400) / 3_600)} h`;
}

export function latency(ms) {
  return ms < 1_000 ? `${ms.toFixed(ms < 10 ? 1 : 0)} ms` : `${(ms / 1_000).toFixed(1)} s`;
}

/** The caller of a session or state: the name, or else the start of the caller's hash. */
export function callerOf(row) {
  return row.caller_name ?? row.caller?.slice(0, 8);
}

export function size(bytes) {
  if (bytes < 1_024) return `${bytes} B`;
  return bytes < 1_048_576 ? `${Math.floor(bytes / 1_024)} KiB` : `${Math.floor(bytes / 1_048_576)} MiB`;
}

/** a; a and b; a, b and c. */
export function list(names) {
  return names.length < 2 ? names.join('') : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`;
}

export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${number === 1 ? one : many}`;
}

/** Maps each name to its distinctive part, without the first and last words that all share: ringway-17.svc is 17. */
export function shortNames(names) {
  let split = names.map((name) => name.split(/([-._])/));
  const isShared = (index) => split.length > 1 && split.every((words) => words.length > 1 && words.at(index) === split[0].at(index));
  while (isShared(0)) split = split.map((words) => words.slice(1));
  while (isShared(-1)) split = split.map((words) => words.slice(0, -1));
  return new Map(names.map((name, index) => [name, split[index].join('') || name]));
}

/** Orders ringway-2 before ringway-10. */
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;
