// A firewall file as filterd lists it, and the edits that it takes.
import type { MessageInitShape } from "@bufbuild/protobuf";

import {
  type EditSchema,
  type GetRulesResponse,
  Edit_Operation as Operation,
  SectionKind,
} from "../../gen/quorate/firewall/v1/firewall_pb.js";

export { SectionKind };

/** A file's sections, with filterd's findings. */
export type FirewallFile = GetRulesResponse;
/** One change of a file. */
export type Edit = MessageInitShape<typeof EditSchema>;
type Fields = Record<string, string>;

/** Identifies a section. Only IP sets and security groups have a name. */
export interface SectionId {
  kind: SectionKind;
  name: string;
}

/** A rule, an option, an alias or a member of an IP set. */
export interface Entry {
  line: number;
  text: string;
  fields: Fields;
  /** Selects it in an edit, which fails if its section has changed since. */
  at: SectionId & { position: number; digest: string };
}

/** The section `[RULES]`. */
export const RULES: SectionId = { kind: SectionKind.RULES, name: "" };
const OPTIONS: SectionId = { kind: SectionKind.OPTIONS, name: "" };

/** A section, if the file has it. */
export const findSection = (file: FirewallFile, { kind, name }: SectionId) =>
  file.sections.find((section) => section.kind === kind && section.name.toLowerCase() === name.toLowerCase());

/** The entries of a section. */
export function entriesOf(file: FirewallFile, id: SectionId): Entry[] {
  const { entries = [], digest = "" } = findSection(file, id) ?? {};
  return entries.map((entry, position) => ({ ...entry, at: { ...id, position, digest } }));
}

/** Creates an IP set or a security group. */
export const addSection = (id: SectionId, comment = ""): Edit => ({
  ...id,
  operation: Operation.CREATE_SECTION,
  fields: { comment },
});

/** Deletes a section with its entries. */
export const removeSection = (id: SectionId): Edit => ({ ...id, operation: Operation.PURGE_SECTION });

/** Adds an entry; by default, as the last one. */
export const addEntry = (id: SectionId, fields: Fields, position?: number): Edit => ({
  ...id,
  operation: Operation.ADD,
  fields,
  position,
});

/** Changes fields of an entry. An empty value removes the field. */
export const updateEntry = ({ at }: Entry, fields: Fields): Edit => ({ ...at, operation: Operation.UPDATE, fields });

/** Deletes an entry. */
export const removeEntry = ({ at }: Entry): Edit => ({ ...at, operation: Operation.DELETE });

/** Moves an entry so that it has this position afterwards. */
export const moveEntry = ({ at }: Entry, to: number): Edit => ({
  ...at,
  operation: Operation.MOVE,
  target: to > at.position ? to + 1 : to,
});

/** Sets options. An empty value removes the option. */
export const setOptions = (fields: Fields): Edit => ({ ...OPTIONS, operation: Operation.SET_OPTIONS, fields });

/** The value of an option; as in filterd, its first line counts. */
export const getOption = (file: FirewallFile, key: string): string | undefined =>
  entriesOf(file, OPTIONS)
    .filter(({ fields }) => fields.name === key)
    .map(({ fields }) => fields.value ?? "")[0];

/** A boolean as the files write it; `undefined` if it is none. */
export function parseSwitch(value: string | undefined): boolean | undefined {
  return /^(1|on|yes|true)$/i.test(value ?? "") ? true : /^(0|off|no|false)$/i.test(value ?? "") ? false : undefined;
}
