// Property strings, such as `local:100/vm-100-disk-0.qcow2,size=32G,discard=on`.

/** The keys and values of a property string, in their order. */
export type Properties = Map<string, string>;

/** Parses a property string. A part without `=` is the value of `defaultKey`. */
export function parseProperties(text: string, defaultKey = ""): Properties {
  const properties: Properties = new Map();
  for (const part of text.split(",")) {
    if (!part.trim()) continue;
    const equals = part.indexOf("=");
    if (equals < 0) properties.set(defaultKey, part.trim());
    else properties.set(part.slice(0, equals).trim(), part.slice(equals + 1).trim());
  }
  return properties;
}

/** Prints a property string without its empty values. Throws if a key or value would be read as another property. */
export function printProperties(properties: Properties, defaultKey = ""): string {
  const parts: string[] = [];
  for (const [key, value] of properties) {
    if (value === "") continue;
    if (/[,=\r\n]/.test(key)) throw new Error(`"${key}" is not a valid property name.`);
    if (/[,\r\n]/.test(value))
      throw new Error(`The value of ${key || "this setting"} must not contain a comma or a line break.`);
    if (key !== defaultKey) parts.push(`${key}=${value}`);
    else if (!value.includes("=")) parts.unshift(value);
    else if (key) parts.unshift(`${key}=${value}`);
    else throw new Error('The value must not contain "=".');
  }
  return parts.join(",");
}

/** Changes some properties and keeps all others. An empty or undefined value removes its key. */
export function withProperties(text: string, changes: Record<string, string | undefined>, defaultKey = ""): string {
  const properties = parseProperties(text, defaultKey);
  for (const [key, value] of Object.entries(changes)) properties.set(key, value ?? "");
  return printProperties(properties, defaultKey);
}

/** The value of a boolean property; `fallback` if it is absent. */
export function isOn(value: string | undefined, fallback = false): boolean {
  return value ? /^(1|on|yes|true)$/i.test(value) : fallback;
}
