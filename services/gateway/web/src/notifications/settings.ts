// Between the settings of a target or matcher in `notifications.cfg` and the fields of its form.
import { base64Decode, base64Encode } from "@bufbuild/protobuf/wire";

import { isOn, parseProperties } from "../api/properties.js";

/** The values of each key. */
export type Settings = Record<string, { values: string[] }>;

/** A webhook's secret. An empty `value` keeps the stored one. */
export interface Secret {
  name: string;
  value: string;
}

const TEXTS = ["comment", "from-address", "author", "server", "port", "mode", "username", "url", "method"] as const;
/** Lists that are typed with commas. */
const WORDS = ["mailto", "mailto-user"] as const;
/** Lists that are typed with one item per line. */
const LINES = ["match-field", "match-calendar"] as const;
type Plain = Record<(typeof TEXTS | typeof WORDS | typeof LINES)[number], string>;

/** The fields of all kinds of entries. */
export type Values = Plain &
  Record<"name" | "password" | "token" | "header" | "body", string> & {
    enabled: boolean;
    invert: boolean;
    target: string[];
    "match-severity": string[];
    secret: Secret[];
  };

const encode = (text: string) => base64Encode(new TextEncoder().encode(text));
const split = (text: string, at: string | RegExp) => text.split(at).flatMap((item) => item.trim() || []);
const printPair = ({ name, value }: Secret) => `name=${name.trim()}${value && `,value=${encode(value)}`}`;

function decode(text = ""): string {
  try {
    return new TextDecoder().decode(base64Decode(text));
  } catch {
    // An entry that was edited by hand must still open, so that it can be corrected.
    return text;
  }
}

/** Whether every line has the form `Name: value`. */
export const areHeaders = (text: string): boolean =>
  split(text, "\n").every((line) => /^[^\s:,=]+\s*:\s*\S/.test(line));

/** The settings with which the form of a new entry starts. */
export function defaultsOf(kind: string): Settings {
  if (kind !== "webhook") return {};
  const body = '{"title": {{ json title }}, "message": {{ json message }}, "severity": {{ json severity }} }';
  const header = printPair({ name: "Content-Type", value: "application/json" });
  return { method: { values: ["post"] }, header: { values: [header] }, body: { values: [encode(body)] } };
}

/** The severities that pass a matcher's conditions on them. Each stored line is a condition of its own. */
function severitiesOf(settings: Settings): string[] {
  const lines = (settings["match-severity"]?.values ?? []).map((line) => split(line, /[\s,;]/));
  const needsOne = settings.mode?.values[0] === "any";
  return [...new Set(lines.flat())].filter((severity) => needsOne || lines.every((line) => line.includes(severity)));
}

/** Whether a matcher has conditions on the severity that can never hold together. */
export const hasContradiction = (settings: Settings): boolean =>
  Boolean(settings["match-severity"]?.values.length) && severitiesOf(settings).length === 0;

/** The fields of an entry. */
export function valuesOf(name: string, settings: Settings): Values {
  const all = (key: string) => settings[key]?.values ?? [];
  const joined = (keys: readonly string[], by: string) => keys.map((key) => [key, all(key).join(by)]);
  const pairs = (key: string) =>
    all(key)
      .map((text) => parseProperties(text))
      .map((pair) => ({ name: pair.get("name") ?? "", value: decode(pair.get("value")) }));
  return {
    ...(Object.fromEntries([...joined([...TEXTS, ...WORDS], ", "), ...joined(LINES, "\n")]) as Plain),
    name,
    password: "",
    token: "",
    header: pairs("header")
      .map((pair) => `${pair.name}: ${pair.value}`)
      .join("\n"),
    body: decode(all("body")[0]),
    enabled: !isOn(all("disable")[0]),
    invert: isOn(all("invert-match")[0]),
    target: all("target"),
    "match-severity": severitiesOf(settings),
    secret: pairs("secret"),
  };
}

function listsOf(values: Values): Record<string, string[]> {
  const one = (text: string) => (text ? [text] : []);
  return {
    ...Object.fromEntries([
      ...TEXTS.map((key) => [key, one(values[key].trim())]),
      ...WORDS.map((key) => [key, split(values[key], /[\s,;]/)]),
      ...LINES.map((key) => [key, split(values[key], "\n")]),
    ]),
    // A notification has one severity, so separate conditions could never all hold.
    "match-severity": one(values["match-severity"].join(",")),
    password: one(values.password),
    token: one(values.token.trim()),
    header: split(values.header, "\n").map((line) => {
      const [name = "", value = ""] = line.split(/:\s*(.*)/s);
      return printPair({ name, value });
    }),
    body: one(encode(values.body)),
    disable: values.enabled ? [] : ["1"],
    "invert-match": values.invert ? ["1"] : [],
    target: values.target,
    secret: values.secret.map(printPair),
  };
}

/** The settings that turn `stored` into `values`. Keys and secrets that the user did not touch stay as they are. */
export function changedSettings(stored: Settings, values: Values): Settings {
  const before = listsOf(valuesOf("", stored));
  const changed = Object.entries(listsOf(values)).filter(([key, list]) => list.join("\n") !== before[key]?.join("\n"));
  // Several stored lines would mean something else in another mode than the checkboxes show.
  if ((stored["match-severity"]?.values.length ?? 0) > 1 && changed.some(([key]) => key === "mode"))
    changed.push(["match-severity", listsOf(values)["match-severity"] ?? []]);
  if (stored.username && !values.username.trim() && !values.password) changed.push(["password", []]);
  return Object.fromEntries(changed.map(([key, list]) => [key, { values: list }]));
}
