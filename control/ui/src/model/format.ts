// Conversions between values and the text that users read or type. Sizes use binary units, as the command line does.

export const MIB = 2 ** 20;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const round = (value: number) => Number(value.toFixed(1));

export function bytes(size = 0) {
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), UNITS.length - 1);
  return `${round(size / 1024 ** power)} ${UNITS[power]}`;
}

/** Parses a size such as `10GiB`, or a Kubernetes quantity such as `10Gi`. */
export function parseSize(size: string | number) {
  if (typeof size === "number") return size;
  const match = /^(\d+)\s*(?:([kmgt])(?:ib?)?|b)?$/i.exec(size.trim());
  if (!match) throw new Error(`"${size}" is not a size. Enter a whole number with a binary unit, such as 10GiB.`);
  return Number(match[1]) * 1024 ** (match[2] ? "kmgt".indexOf(match[2].toLowerCase()) + 1 : 0);
}

const SECONDS = { d: 86400, h: 3600, m: 60, s: 1 };

/** Formats a duration in the largest unit that divides it. */
export function duration(seconds: number) {
  const [unit, size] = Object.entries(SECONDS).find(([, size]) => seconds % size === 0)!;
  return `${seconds / size}${unit}`;
}

export function parseSeconds(text: string) {
  if (text === "0") return 0;
  const match = /^(\d+)([smhd])$/.exec(text);
  if (!match)
    throw new Error(`"${text}" is not a duration. Enter a whole number with a unit, such as 90m, 12h or 30d.`);
  return Number(match[1]) * SECONDS[match[2] as keyof typeof SECONDS];
}

export const parseList = (text = "") => [...new Set(text.split(/[\s,]+/).filter(Boolean))];

export const latency = (ns: number) =>
  ns >= 1e9 ? `${round(ns / 1e9)} s` : ns >= 1e6 ? `${round(ns / 1e6)} ms` : `${Math.round(ns / 1e3)} µs`;
export const count = (value: number) => Math.round(value).toLocaleString("en-US");
export const plural = (value: number, noun: string) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Formats a time as `YYYY-MM-DD hh:mm:ss` in the browser's time zone. */
export function time(iso?: string) {
  if (!iso) return "";
  const date = new Date(iso);
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19).replace("T", " ");
}

/** Turns a message of a controller, which is a lower-case clause, into a sentence. */
export const sentence = (text = "") => text && text[0].toUpperCase() + text.slice(1).replace(/\.?$/, ".");

/** Quotes a word for a POSIX shell. */
export const quote = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
