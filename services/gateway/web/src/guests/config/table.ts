/** The daemons' table of settings. `table.json` is generated from services/lib/formats/src/settings. */
import table from "./table.json" with { type: "json" };

/** The row of a key. */
export interface Row {
  /** A change needs one of these on the guest. */
  privileges: string[];
  /** It also needs `Sys.Modify` on `/`. */
  sysModify?: boolean;
  /** How many numbered keys there are. */
  slots?: number;
  /** The property whose name may be left out. */
  unnamed?: string;
  fallback?: string;
  /** The value that a guest gets if it is created without the key. */
  initial?: string;
  min?: number;
  max?: number;
  /** `flag` or `text`, if users can set the key with a single input. */
  input?: string;
  note?: string;
}

const VM = new Map<string, Row>(Object.entries(table.vm));
const CONTAINER = new Map<string, Row>(Object.entries(table.container));

/** The rows by key; `net#` stands for the numbered keys. */
export const rows = (container: boolean): ReadonlyMap<string, Row> => (container ? CONTAINER : VM);

/** The row of a key; undefined if the key is unknown or belongs to the daemons. */
export const rowOf = (container: boolean, key: string): Row | undefined =>
  rows(container).get(key) ?? rows(container).get(key.replace(/\d+$/, "#"));

/** A key with its default and bounds, to spread into an input. */
export function bound(container: boolean, key: string): { key: string } & Pick<Row, "fallback" | "min" | "max"> {
  const { fallback, min, max } = rowOf(container, key) ?? {};
  return { key, fallback, min, max };
}
