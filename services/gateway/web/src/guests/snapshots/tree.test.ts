import assert from "node:assert/strict";
import { test } from "node:test";

import { snapshotTree } from "./tree.js";

function outline(parents: Record<string, string>, current: string): string {
  const rows = snapshotTree(
    Object.entries(parents).map(([name, parent]) => ({ name, parent })),
    current,
  );
  return rows.map(({ snapshot, depth }) => `${snapshot?.name ?? "now"}${depth}`).join(" ");
}

test("only forks are indented", () => {
  assert.equal(outline({ a: "", b: "a" }, "b"), "a0 b0 now0");
  assert.equal(outline({ a: "", b: "a", c: "b" }, "a"), "a0 b1 c1 now1");
});

test("a missing or cyclic parent hides no snapshot", () => {
  assert.equal(outline({ a: "b", b: "a", c: "gone" }, "gone"), "c0 a0 b0 now0");
});
