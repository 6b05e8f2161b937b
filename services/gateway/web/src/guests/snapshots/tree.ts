// The snapshots of a guest in display order.

/** What the tree needs of a snapshot. */
interface Named {
  name: string;
  parent: string;
}

/** A row of the tree. Without a snapshot it is the guest's current state. */
export interface TreeRow<T> {
  snapshot: T | undefined;
  /** Number of forks above it, so that a plain chain is not indented. */
  depth: number;
  /** Whether it begins a branch. */
  isBranch: boolean;
}

/** Lists every snapshot once, depth first, and the current state below its parent. A missing or cyclic parent makes a root. */
export function snapshotTree<T extends Named>(snapshots: T[], currentParent: string): TreeRow<T>[] {
  const children = new Map<string, (T | undefined)[]>(snapshots.map(({ name }) => [name, []]));
  for (const snapshot of snapshots) children.get(snapshot.parent)?.push(snapshot);
  children.get(currentParent)?.push(undefined);
  const rows: TreeRow<T>[] = [];
  const seen = new Set<T | undefined>();
  for (const root of [...snapshots.filter(({ parent }) => !children.has(parent)), ...snapshots, undefined]) {
    const stack: TreeRow<T>[] = [{ snapshot: root, depth: 0, isBranch: false }];
    for (let row = stack.pop(); row; row = stack.pop()) {
      if (seen.has(row.snapshot)) continue;
      seen.add(row.snapshot);
      rows.push(row);
      const next = (row.snapshot && children.get(row.snapshot.name)) ?? [];
      const isBranch = next.length > 1;
      for (const snapshot of [...next].reverse())
        stack.push({ snapshot, depth: row.depth + Number(isBranch), isBranch });
    }
  }
  return rows;
}
