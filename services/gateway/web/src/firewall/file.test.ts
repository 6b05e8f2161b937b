import assert from "node:assert/strict";
import { test } from "node:test";

import {
  type Edit,
  addEntry,
  addSection,
  applyEdit,
  enableRule,
  entriesOf,
  formatLine,
  getOption,
  moveEntry,
  namedSections,
  parseFile,
  removeEntry,
  removeSection,
  replaceEntry,
  setOptions,
} from "./file.js";
import { NEW_RULE, RULE_OPTIONS, fieldOfProblem, formatRule, normalize, parseRule, wordProblem } from "./rule.js";

const LINES = [
  "",
  "  ",
  "# a comment",
  "\t#[RULES]",
  "[RULES]",
  "[rules] # again",
  "[RULES",
  "[OPTIONS]",
  "[IPSET  Office]",
  "[GROUP web]",
  "[SDN x]",
  "enable: 1",
  "enable:0 # off",
  "policy_in : DROP",
  "IN ACCEPT",
  "  |IN  SSH(DROP) # a # b",
  "OUT REJECT -x y",
  "!10.0.0.1",
  "¿?",
];

/** A seeded generator that picks from a list. */
function picker(seed: number) {
  let state = seed;
  return <T>(items: readonly T[]): T => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return items[(state >>> 8) % items.length] as T;
  };
}

function* files() {
  for (let seed = 1; seed <= 500; seed++) {
    const pick = picker(seed);
    const end = pick(["\n", "\r\n"]);
    const text = Array.from({ length: seed % 24 }, () => pick(LINES) + end).join("");
    const file = parseFile(text);
    yield { text, file, pick, edited: (edit: Edit) => parseFile(applyEdit(file, edit)) };
  }
}

const without = <T>(items: T[], index: number) => items.filter((_, at) => at !== index);
const raws = (entries: { raw: string }[]) => entries.map(({ raw }) => raw);

test("a file that is not edited stays the same", () => {
  for (const { text, file } of files())
    assert.equal(
      applyEdit(file, ({ lines }) => lines),
      text,
    );
});

test("an edit of an entry changes no other line", () => {
  for (const { file, pick, edited } of files()) {
    if (!file.entries.length) continue;
    const entry = pick(file.entries);
    const others = without(file.lines, entry.index);
    assert.deepEqual(edited(removeEntry(entry)).lines, others);
    assert.deepEqual(without(edited(replaceEntry(entry, "IN DROP")).lines, entry.index), others);
    for (const isOn of [true, false]) {
      const after = edited(enableRule(entry, isOn));
      const changed = after.entries.find(({ index }) => index === entry.index);
      assert.deepEqual(without(after.lines, entry.index), others);
      assert.deepEqual(
        [changed?.content, changed?.comment],
        [(isOn ? "" : "|") + entry.content.replace(/^\|/, ""), entry.comment],
      );
    }
  }
});

test("a moved entry takes the place of its target within its section", () => {
  for (const { file, pick, edited } of files()) {
    const rules = entriesOf(file, "rules");
    if (!rules.length) continue;
    const [entry, target] = [pick(rules), pick(rules)];
    const expected = without(rules, rules.indexOf(entry));
    expected.splice(rules.indexOf(target), 0, entry);
    const after = edited(moveEntry(entry, target));
    assert.deepEqual(raws(entriesOf(after, "rules")), raws(expected));
    assert.deepEqual(without(after.lines, target.index), without(file.lines, entry.index));
  }
});

test("an added entry is the first or the last of its section, and all lines stay", () => {
  for (const { file, pick, edited } of files()) {
    const [section, position] = [pick(["rules", "ipset office"]), pick(["first", "last"] as const)];
    const after = edited(addEntry(section, "new", position));
    const old = raws(entriesOf(file, section));
    assert.deepEqual(raws(entriesOf(after, section)), position === "first" ? ["new", ...old] : [...old, "new"]);
    assert.deepEqual(after.lines.filter((line) => line !== "new").slice(0, file.lines.length), file.lines);
  }
});

test("setting an option or deleting a section keeps all other entries in their sections", () => {
  for (const { file, pick, edited } of files()) {
    const placed = ({ entries }: typeof file) => entries.map(({ section, raw }) => `${section}/${raw}`);
    const value = pick(["1", "0", ""]);
    const after = edited(setOptions({ enable: value }));
    assert.equal(getOption(after, "enable"), value || undefined);
    const isOther = (line: string) => !line.startsWith("options/enable");
    assert.deepEqual(placed(after).filter(isOther), placed(file).filter(isOther));
    const rest = edited(removeSection("ipset office"));
    assert.deepEqual(namedSections(rest, "ipset"), []);
    assert.deepEqual(
      placed(rest),
      placed(file).filter((line) => !line.startsWith("ipset office/")),
    );
  }
});

test("an edit finds its entry in a file that has changed, or fails", () => {
  const [entry] = parseFile("[RULES]\nIN DROP\n").entries;
  assert.ok(entry);
  assert.equal(applyEdit(parseFile("[RULES]\nIN ACCEPT\nIN DROP\n"), removeEntry(entry)), "[RULES]\nIN ACCEPT\n");
  assert.throws(
    () => applyEdit(parseFile("[RULES]\nIN ACCEPT\n[GROUP a]\nIN DROP\n"), removeEntry(entry)),
    /someone else/,
  );
  assert.throws(() => applyEdit(parseFile("[GROUP A]\n"), addSection("group a")), /already exists/);
});

test("typed text never becomes another option, line or section", () => {
  const pieces = ["", "", "", "", "", "", "22", "a , b", "+dc/x", " ", "#", "\n[OPTIONS]", "]", " -p tcp", "\u0085"];
  let written = 0;
  for (let seed = 1; seed <= 2000; seed++) {
    const pick = picker(seed);
    const rule = { ...NEW_RULE, enabled: pick([true, false]), macro: pick(["", "SSH"]) };
    for (const option of RULE_OPTIONS) rule[option] = pick(pieces);
    if (RULE_OPTIONS.some((option) => wordProblem(rule[option]))) {
      assert.throws(() => formatRule(rule));
      continue;
    }
    const { lines, entries } = parseFile(
      applyEdit(parseFile(""), addEntry("rules", formatLine(formatRule(rule), pick(pieces) + pick(pieces)))),
    );
    for (const option of RULE_OPTIONS) rule[option] = normalize(rule[option]);
    assert.equal(lines.length, 2);
    assert.deepEqual(
      entries.map(({ content }) => parseRule(content)),
      [rule],
    );
    written++;
  }
  assert.ok(written > 20);
});

test("a rule with parts that the form would lose is not parsed", () => {
  for (const line of [
    "IN",
    "IN ALLOW",
    "UP DROP",
    "IN DROP -x 1",
    "IN DROP -p",
    "IN DROP p tcp",
    "IN DROP -p tcp -proto udp",
  ])
    assert.equal(parseRule(line), undefined, line);
  assert.deepEqual(parseRule("|out ssh(drop) --iface net0"), {
    ...NEW_RULE,
    enabled: false,
    direction: "OUT",
    macro: "ssh",
    action: "DROP",
    i: "net0",
  });
});

test("an error belongs to the field that holds its value", () => {
  const rule = { ...NEW_RULE, source: "10.0.0.1", dest: "Ofice", sport: "99999", dport: "22" };
  assert.equal(fieldOfProblem(rule, "unknown alias 'ofice'; add it to [ALIASES], or correct the name"), "dest");
  assert.equal(fieldOfProblem(rule, "invalid port '99999': expected a number up to 65535"), "sport");
  assert.equal(fieldOfProblem(rule, "this rule matches no packet"), undefined);
});
