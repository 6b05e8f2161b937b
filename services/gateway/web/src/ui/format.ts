// Numbers and times as text.
import type { Duration, Timestamp } from "@bufbuild/protobuf/wkt";

/** A timestamp in milliseconds since 1970; 0 if it is absent. */
export const millis = (time: Timestamp | undefined): number =>
  time ? Number(time.seconds) * 1000 + time.nanos / 1e6 : 0;

/** A duration in milliseconds; 0 if it is absent. */
export const span = (length: Duration | undefined): number =>
  length ? Number(length.seconds) * 1000 + length.nanos / 1e6 : 0;

const two = (number: number) => String(number).padStart(2, "0");

/** A local date, as `2026-12-31`. */
export function day(ms: number): string {
  const date = new Date(ms);
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())}`;
}

/** A local time, with its date unless that is today. */
export function when(ms: number): string {
  if (!ms) return "never";
  const date = new Date(ms);
  const time = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  if (date.toDateString() === new Date().toDateString()) return time;
  return `${day(ms)} ${time}`;
}

/** A length of time, with at most two units. */
export function duration(ms: number): string {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return minutes < 10 && seconds % 60 ? `${minutes} min ${seconds % 60} s` : `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  return hours < 24 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** A latency, with its significant digits. */
export const latency = (ms: number): string =>
  ms < 1 ? `${Math.round(ms * 1000)} µs` : `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;

/** A size in binary units. */
export function bytes(amount: bigint | number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let size = Number(amount);
  let unit = 0;
  for (; size >= 1023.5 && unit < units.length - 1; unit++) size /= 1024;
  return `${unit > 0 && size < 100 ? Number(size.toFixed(1)) : Math.round(size)} ${units[unit]}`;
}

/** A share from 0 to 1 as a percentage. */
export const percent = (share: number): string =>
  `${Number(((Number.isFinite(share) ? share : 0) * 100).toFixed(share < 0.1 ? 1 : 0))}%`;

/** `1 vote`, `2 votes`. */
export const count = (number: number, one: string, many = `${one}s`): string =>
  `${number} ${number === 1 ? one : many}`;

/** `a`, `a and b`, `a, b and c`. */
export const list = (words: string[]): string =>
  words.length < 2 ? (words[0] ?? "") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;

/** Orders names so that `node2` precedes `node10`. */
export const compareText = new Intl.Collator("en", { numeric: true }).compare;
