/** Form inputs that are bound to a configuration key or to one of its properties. */
import { isOn } from "../../api/properties.js";
import { type Change, type Config, propertiesOf, withChanges } from "./model.js";

/** The values of a form, by `nameOf`. */
export type Values = Record<string, string | boolean>;

/** An option of a select. */
export interface Choice {
  value: string;
  label: string;
  disabled?: boolean;
}

/** One control of an editor. */
export interface Input {
  key: string;
  /** The property of the key's value; the whole value without it. */
  property?: string;
  label: string;
  /** The default is `text`, or a select if there are `choices`. A `bridge`, `iso` or `image` adds those of the node. */
  type?: "text" | "number" | "flag" | "password" | "lines" | "bridge" | "iso" | "image";
  choices?: Choice[];
  /** What applies while the key or property is missing. */
  fallback?: string;
  /** The stored forms of a flag's states; the default is 0 and 1. */
  states?: [off: string, on: string];
  hint?: string;
  placeholder?: string;
  suggestions?: string[];
  unit?: string;
  min?: number;
  max?: number;
  step?: number | "any";
  required?: boolean;
  advanced?: boolean;
  /** Shares a line with the previous input. */
  beside?: boolean;
  /** Shows the input only while this holds. */
  when?: (values: Values) => boolean;
  /** Convert between the stored and the edited text. */
  decode?: (stored: string) => string;
  encode?: (text: string) => string;
  /** Returns what is wrong with a text that is not empty. */
  check?: (text: string) => string | false;
}

/** The name of an input's form field. */
export const nameOf = (input: Input) => (input.property ? `${input.key}.${input.property}` : input.key);

/** Choices from labels by value. */
export const choices = (labels: Record<string, string>): Choice[] =>
  Object.entries(labels).map(([value, label]) => ({ value, label }));

/** The value that an input shows for a configuration. */
export function read(input: Input, config: Config): string | boolean {
  const whole = config.get(input.key);
  const stored = (input.property ? propertiesOf(input.key, whole).get(input.property) : whole) ?? input.fallback ?? "";
  if (input.type === "flag") return isOn(stored);
  return input.type === "password" ? "" : (input.decode?.(stored) ?? stored);
}

/** The values of all inputs. */
export const readAll = (inputs: Input[], config: Config): Values =>
  Object.fromEntries(inputs.map((input) => [nameOf(input), read(input, config)]));

function stored(input: Input, value: string | boolean): string {
  if (typeof value === "boolean") {
    return value === isOn(input.fallback) ? "" : ((input.states ?? ["0", "1"])[Number(value)] ?? "");
  }
  const text = input.type === "password" ? value : value.trim();
  return text && (input.encode?.(text) ?? text);
}

/**
 * The change that the edited inputs make to `config`. Inputs that still have their `initial` value change nothing, so
 * unknown properties stay, and so does what somebody else has changed since the form was opened.
 */
export function changeOf(inputs: Input[], initial: Values, values: Values, config: Config): Change {
  const change: Change = {};
  for (const input of inputs) {
    // A hidden property is removed, such as the gateway of an address that is no longer static.
    const isDropped = input.property && input.when?.(values) === false && input.when(initial);
    const value = isDropped ? "" : values[nameOf(input)];
    if (value === undefined || (!isDropped && input.when?.(values) === false) || value === initial[nameOf(input)])
      continue;
    const { key, property } = input;
    const text = stored(input, value);
    change[key] = property ? withChanges(key, change[key] ?? config.get(key), { [property]: text }) : text;
  }
  return change;
}

/** What is wrong with each edited input, by name. */
export function problems(inputs: Input[], initial: Values, values: Values): Record<string, string | false> {
  const problem = (input: Input) => {
    const value = values[nameOf(input)];
    if (typeof value !== "string" || !value.trim() || value === initial[nameOf(input)]) return false;
    if (input.when?.(values) === false) return false;
    const text = value.trim();
    return input.check?.(text) || (!!input.property && text.includes(",") && "This value cannot contain a comma.");
  };
  return Object.fromEntries(inputs.map((input) => [nameOf(input), problem(input)]));
}
