// The consoles that a guest has.
import { Console } from "../../gen/quorate/guest/v1/console_pb.js";
import type { ConfigEntry } from "../../gen/quorate/guest/v1/guest_pb.js";
import { parseProperties } from "../api/properties.js";

/** A console; `value` is its name in URLs. */
export interface Choice {
  value: string;
  label: string;
  console: Console;
}

/** The only console of a container. */
export const CONTAINER: Choice = { value: "console", label: "Console", console: Console.CONTAINER };

const DISPLAY: Choice = { value: "display", label: "Display", console: Console.DISPLAY };
const SERIAL: Choice[] = [Console.SERIAL0, Console.SERIAL1, Console.SERIAL2, Console.SERIAL3].map((console, port) => ({
  value: `serial${port}`,
  label: `Serial ${port}`,
  console,
}));

/** The consoles of a VM with this configuration, the default first. */
export function choicesOf(entries: ConfigEntry[]): Choice[] {
  const config = new Map(entries.map(({ key, value }) => [key, value]));
  const vga = parseProperties(config.get("vga") ?? "", "type").get("type") ?? "";
  const ports = SERIAL.filter(({ value }) => config.has(value));
  if (vga !== "none" && !vga.startsWith("serial")) return [DISPLAY, ...ports];
  return [...ports.filter(({ value }) => value === vga), ...ports.filter(({ value }) => value !== vga)];
}
