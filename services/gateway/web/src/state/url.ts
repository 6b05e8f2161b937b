// The grammar of the UI's URLs: `#/KIND/ID.../TAB/REST...`.

/** How many segments identify an object of each kind. */
const IDS = { cluster: 0, guest: 1, node: 1, storage: 2, pool: 1, task: 1, console: 1, account: 0, unknown: 0 };

/** A parsed URL. */
export interface Route {
  kind: keyof typeof IDS;
  ids: string[];
  /** Empty for the first tab. */
  tab: string;
  /** The segments after the tab. */
  rest: string[];
}

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** Parses a URL's fragment. */
export function parseRoute(hash: string): Route {
  const [first = "cluster", ...segments] = hash.replace(/^#/, "").split("/").filter(Boolean).map(decode);
  const kind = Object.hasOwn(IDS, first) ? (first as Route["kind"]) : "unknown";
  const ids = segments.splice(0, IDS[kind]);
  return { kind: ids.length < IDS[kind] ? "unknown" : kind, ids, tab: segments[0] ?? "", rest: segments.slice(1) };
}

/** Prints a fragment, without empty segments. */
export function printRoute(...segments: (string | number | undefined)[]): string {
  const present = segments.filter((segment) => segment !== undefined && segment !== "");
  return `#/${present.map((segment) => encodeURIComponent(String(segment))).join("/")}`;
}
