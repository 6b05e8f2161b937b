// The fields of a rule, such as `IN SSH(ACCEPT) -source +management`. filterd validates their values.

/** The options of a rule, in the order in which they are written. */
export const RULE_OPTIONS = ["i", "source", "dest", "p", "sport", "dport", "icmp-type", "log"] as const;
/** The name of a rule option, without its dash. */
export type RuleOption = (typeof RULE_OPTIONS)[number];

/** A rule. An empty option matches anything. */
export type Rule = Record<RuleOption, string> & {
  enabled: boolean;
  /** `IN`, `OUT`, `FORWARD` or `GROUP`. */
  direction: string;
  /** `ACCEPT`, `DROP` or `REJECT`; for `GROUP`, the name of the security group. */
  action: string;
  macro: string;
};

/** The defaults of a new rule. */
export const NEW_RULE: Rule = {
  enabled: true,
  direction: "IN",
  action: "ACCEPT",
  macro: "",
  i: "",
  source: "",
  dest: "",
  p: "",
  sport: "",
  dport: "",
  "icmp-type": "",
  log: "",
};

/** Parses a line without its comment; `undefined` if the fields cannot hold all of it. */
export function parseRule(content: string): Rule | undefined {
  const [first = "", second = "", ...words] = content.replace(/^\|/, "").trim().split(/\s+/);
  const rule = { ...NEW_RULE, enabled: !content.startsWith("|"), direction: first.toUpperCase(), action: second };
  if (!second) return undefined;
  if (rule.direction !== "GROUP") {
    const [, macro = "", inner, plain] =
      second.match(/^(?:([\w-]+)\((ACCEPT|DROP|REJECT)\)|(ACCEPT|DROP|REJECT))$/i) ?? [];
    const action = inner ?? plain;
    if (!action || !["IN", "OUT", "FORWARD"].includes(rule.direction)) return undefined;
    Object.assign(rule, { macro, action: action.toUpperCase() });
  }
  for (let at = 0; at < words.length; at += 2) {
    const name = words[at]?.match(/^-+(.+)/)?.[1];
    const option = RULE_OPTIONS.find((option) => option === (name === "iface" ? "i" : name === "proto" ? "p" : name));
    const value = words[at + 1];
    if (!option || !value || rule[option]) return undefined;
    rule[option] = value;
  }
  return rule;
}

/** A field as it is written: a list may be typed with spaces around its commas. */
export function normalize(value: string): string {
  return value
    .split(",")
    .map((item) => item.trim())
    .join(",");
}

/** Why a field cannot be written as one word; `undefined` if it can. */
export function wordProblem(value: string): string | undefined {
  return /[\s\p{Cc}#[\]]/u.test(normalize(value))
    ? "Spaces, brackets and '#' are not allowed. Separate items with commas."
    : undefined;
}

/** Formats a rule. Throws for a field with a `wordProblem`, which would become another option. */
export function formatRule(rule: Rule): string {
  const options = RULE_OPTIONS.filter((option) => normalize(rule[option])).flatMap((option) => [
    `-${option}`,
    rule[option],
  ]);
  const macro = normalize(rule.macro);
  const words = [rule.direction, macro ? `${macro}(${rule.action})` : rule.action, ...options];
  const problem = words.map(wordProblem).find(Boolean);
  if (problem) throw new Error(problem);
  return (rule.enabled ? "" : "|") + words.map(normalize).join(" ");
}

/** The field that an error message of filterd is about, if it is clear. */
export function fieldOfProblem(rule: Rule, message: string): RuleOption | "macro" | undefined {
  const quoted = message.match(/'([^']*)'/)?.[1]?.toLowerCase() ?? "";
  const holding = (...fields: RuleOption[]) => fields.find((field) => rule[field].toLowerCase().includes(quoted));
  if (message.startsWith("unknown macro")) return "macro";
  if (message.startsWith("invalid interface")) return "i";
  if (message.startsWith("invalid ICMP type")) return rule["icmp-type"] ? "icmp-type" : "dport";
  if (/^(invalid protocol|ports require|an ICMP type requires)/.test(message)) return "p";
  if (message.startsWith("invalid port")) return holding("dport", "sport");
  return /^(invalid (address|prefix|name)|unknown (alias|set))/.test(message) ? holding("source", "dest") : undefined;
}
