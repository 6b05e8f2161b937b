// The property strings in datacenter.cfg, edited without touching its other lines.
import { parseProperties, type Properties, withProperties } from "../api/properties.js";

function settingOf(line: string, key: string): string | undefined {
  const [, found, value] = /^\s*([\w-]+)\s*:(.*)$/s.exec(line) ?? [];
  return found === key ? value?.trim() : undefined;
}

/** Of a repeated key, the last line with a value counts. */
const lastValue = (lines: string[], key: string) =>
  lines
    .map((line) => settingOf(line, key))
    .filter(Boolean)
    .at(-1) ?? "";

/** The options of a key. */
export const optionsOf = (text: string, key: string): Properties => parseProperties(lastValue(text.split("\n"), key));

/** Changes options of a key; an empty value removes its option. The key keeps one line, or none without options. */
export function withOptions(text: string, key: string, changes: Record<string, string>): string {
  if (Object.keys(changes).length === 0) return text;
  const lines = text ? text.replace(/\n$/, "").split("\n") : [];
  const value = withProperties(lastValue(lines, key), changes);
  const isOwn = (line: string) => settingOf(line, key) !== undefined;
  const first = lines.findIndex(isOwn);
  const kept = lines.filter((line) => !isOwn(line));
  if (value) kept.splice(first < 0 ? kept.length : first, 0, `${key}: ${value}`);
  return kept.map((line) => `${line}\n`).join("");
}
