// A firewall file as lines. Every edit changes only the lines that it concerns, so comments and unknown lines survive.

/** A line with content: a rule, an option, an alias or a member of an IP set. */
export interface Entry {
  /** Index in `FirewallFile.lines`. */
  index: number;
  /** The line as it is stored. */
  raw: string;
  /** The line without its comment and surrounding blanks. */
  content: string;
  comment: string;
  /** Key of its section; empty before the first header. */
  section: string;
}

/** A parsed file. A section key is its header in lower case, such as `rules` or `ipset management`. */
export interface FirewallFile {
  lines: string[];
  lineEnd: string;
  headers: Entry[];
  entries: Entry[];
}

/** A change of a file, which yields its new lines. */
export type Edit = (file: FirewallFile) => string[];

const trim = (text: string) =>
  text.replace(/^[\s\u0085\u200b]+/, "").replace(/(?<![\s\u0085\u200b])[\s\u0085\u200b]+$/, "");
const isHeader = (content: string) => content.startsWith("[") || content.endsWith("]");

/** Splits a file into lines and sections the way filterd does. */
export function parseFile(text: string): FirewallFile {
  const lines = text.split(text.includes("\n") ? /\r?\n/ : "\r");
  if (lines.at(-1) === "") lines.pop();
  const file: FirewallFile = { lines, lineEnd: text.includes("\r\n") ? "\r\n" : "\n", headers: [], entries: [] };
  let section = "";
  for (const [index, raw] of lines.entries()) {
    const [before = "", ...after] = raw.split("#");
    const content = trim(before);
    if (!content) continue;
    if (isHeader(content))
      section = content
        .replace(/^\[+|\]+$/g, "")
        .trim()
        .toLowerCase()
        .split(/\s+/)
        .join(" ");
    (isHeader(content) ? file.headers : file.entries).push({
      index,
      raw,
      content,
      comment: after.join("#").trim(),
      section,
    });
  }
  return file;
}

/** The text of a file after an edit. */
export function applyEdit(file: FirewallFile, edit: Edit): string {
  return edit(file)
    .map((line) => line + file.lineEnd)
    .join("");
}

/** The entries of a section, also if its header is repeated. */
export function entriesOf(file: FirewallFile, section: string): Entry[] {
  return file.entries.filter((entry) => entry.section === section);
}

/** The first header of each IP set or security group, with its name. */
export function namedSections(file: FirewallFile, kind: "ipset" | "group"): (Entry & { name: string })[] {
  const found = new Map<string, Entry & { name: string }>();
  for (const header of file.headers) {
    const [word, name, extra] = header.section.split(" ");
    if (word === kind && name && !extra && !found.has(name)) found.set(name, { ...header, name });
  }
  return [...found.values()];
}

const oneLine = (text: string) => text.replace(/[\p{Cc}\u2028\u2029]+/gu, " ").trim();
const withComment = (content: string, comment: string) =>
  oneLine(comment) ? `${content} # ${oneLine(comment)}` : content;

/** Formats an entry. Throws if `content` would be read as anything but one entry. */
export function formatLine(content: string, comment = ""): string {
  const plain = trim(oneLine(content));
  if (!plain || plain.includes("#") || isHeader(plain))
    throw new Error("The entry must not be empty, contain '#', or look like a section header.");
  return withComment(plain, comment);
}

/** The position of an entry in a file that may have changed since the entry was read. */
function locate(file: FirewallFile, entry: Entry): number {
  const same = entriesOf(file, entry.section).filter(({ raw }) => raw === entry.raw);
  const found = same.find(({ index }) => index === entry.index) ?? (same.length === 1 ? same[0] : undefined);
  if (!found) throw new Error("This entry was changed or deleted by someone else. Nothing was saved.");
  return found.index;
}

function splice(lines: string[], at: number, count: number, ...added: string[]): string[] {
  return [...lines.slice(0, at), ...added, ...lines.slice(at + count)];
}

/** Appends a section, which may be empty. */
export function addSection(section: string, comment = "", ...entries: string[]): Edit {
  return ({ lines, headers }) => {
    const [kind = "", ...name] = section.split(" ");
    if (headers.some((header) => header.section === section)) throw new Error(`'${name.join(" ")}' already exists.`);
    const gap = lines.at(-1)?.trim() ? [""] : [];
    return [...lines, ...gap, withComment(`[${[kind.toUpperCase(), ...name].join(" ")}]`, comment), ...entries];
  };
}

/** Deletes a section's headers and entries, and the comments between them. */
export function removeSection(section: string): Edit {
  return (file) => {
    const gone = new Set<number>();
    let previous: Entry | undefined;
    for (const entry of [...file.headers, ...file.entries].sort((a, b) => a.index - b.index)) {
      if (entry.section === section)
        for (let at = previous?.section === section ? previous.index : entry.index; at <= entry.index; at++)
          gone.add(at);
      previous = entry;
    }
    return file.lines.filter((_, index) => !gone.has(index));
  };
}

/** Adds a line as the first or last entry of a section, which is created if it is missing. */
export function addEntry(section: string, line: string, position: "first" | "last" = "last"): Edit {
  return (file) => {
    const header = file.headers.find((header) => header.section === section);
    if (!header) return addSection(section, "", line)(file);
    const after = position === "first" ? header : (entriesOf(file, section).at(-1) ?? header);
    return splice(file.lines, after.index + 1, 0, line);
  };
}

/** Replaces the line of an entry. */
export function replaceEntry(entry: Entry, line: string): Edit {
  return (file) => splice(file.lines, locate(file, entry), 1, line);
}

/** Deletes the line of an entry. */
export function removeEntry(entry: Entry): Edit {
  return (file) => splice(file.lines, locate(file, entry), 1);
}

/** Moves an entry to the position of another one of its section. */
export function moveEntry(entry: Entry, target: Entry): Edit {
  return (file) => splice(splice(file.lines, locate(file, entry), 1), locate(file, target), 0, entry.raw);
}

/** Enables or disables a rule, and leaves the rest of its line as it is. */
export function enableRule(entry: Entry, isEnabled: boolean): Edit {
  return replaceEntry(entry, entry.raw.replace(/^([\s\u200b]*)\|?/, isEnabled ? "$1" : "$1|"));
}

const optionKey = ({ content }: Entry) =>
  content.includes(":") ? content.slice(0, content.indexOf(":")).trim() : undefined;

/** The value of an option; as in filterd, its first line counts. */
export function getOption(file: FirewallFile, key: string): string | undefined {
  const content = entriesOf(file, "options").find((entry) => optionKey(entry) === key)?.content;
  return content?.slice(content.indexOf(":") + 1).trim();
}

/** Sets options in place, with their comments. An empty value removes the option; repetitions are removed too. */
export function setOptions(values: Record<string, string>): Edit {
  return (original) => {
    let file = original;
    for (const [key, value] of Object.entries(values)) {
      const old = entriesOf(file, "options").filter((entry) => optionKey(entry) === key);
      const line = value && formatLine(`${key}: ${value}`, old[0]?.comment);
      const change = (raw: string, index: number) =>
        index === old[0]?.index && line ? [line] : old.some((entry) => entry.index === index) ? [] : [raw];
      file = parseFile(
        applyEdit(file, line && !old.length ? addEntry("options", line) : ({ lines }) => lines.flatMap(change)),
      );
    }
    return file.lines;
  };
}

/** A boolean as the files write it; `undefined` if it is none. */
export function parseSwitch(value: string | undefined): boolean | undefined {
  return /^(1|on|yes|true)$/i.test(value ?? "") ? true : /^(0|off|no|false)$/i.test(value ?? "") ? false : undefined;
}
