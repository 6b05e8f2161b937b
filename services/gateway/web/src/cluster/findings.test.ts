import assert from "node:assert/strict";
import { test } from "node:test";

import { foldFindings, groupFindings } from "./findings.js";

const finding = (id: string, node: string, reason = "") => ({ id, node, reason, wayOut: "" });
const down = (node: string, peer: number) => finding("LINK_DOWN", node, `link 0 to node ${peer} is down`);
const N3 = { name: "n3", nodeId: 3, reason: "Offline" };
const outline = (...args: Parameters<typeof foldFindings>) =>
  foldFindings(...args).map(({ id, node }) => `${id} ${node}`);

test("one lost node is one finding, also before the diagnostics notice it", () => {
  assert.deepEqual(outline([], [N3], true), ["NODE_OFFLINE n3"]);
  assert.deepEqual(outline([down("n1", 3), down("n2", 3), finding("NODE_UNREACHABLE", "n3")], [N3], true), [
    "NODE_OFFLINE n3",
  ]);
  assert.deepEqual(outline([finding("NOT_QUORATE", "n1")], [N3], false), ["NODE_OFFLINE n3"]);
});

test("a lost node keeps the identity and the mute of its reported finding", () => {
  const reported = { ...finding("NODE_UNREACHABLE", "n3"), mute: { reason: "in repair" } };
  assert.equal(foldFindings([finding("NODE_UNREACHABLE", "n2"), reported], [N3], true)[0].reported, reported);
});

test("a lost node hides no other fault", () => {
  const others = [
    down("n1", 30),
    finding("NODE_UNREACHABLE", "n2"),
    finding("DAEMON_NOT_SERVING", "n3"),
    finding("NOT_QUORATE", "n2"),
  ];
  assert.deepEqual(outline(others, [N3], true).slice(1), [
    "LINK_DOWN n1",
    "NODE_UNREACHABLE n2",
    "DAEMON_NOT_SERVING n3",
    "NOT_QUORATE n2",
  ]);
});

test("similar findings form a group, but lost nodes stay apart", () => {
  const folded = foldFindings([down("n1", 2), down("n2", 1)], [N3, { ...N3, name: "n4", nodeId: 4 }], true);
  assert.deepEqual(
    groupFindings(folded).map((group) => group.length),
    [1, 1, 2],
  );
});

test("a finding shows the server's whole remedy, and shows it once", () => {
  const wayOut = "mount it, or run 'pvesm set nas --disable 1'";
  for (const reason of ["storage nas is offline", `storage nas is offline; ${wayOut}`]) {
    const [shown] = foldFindings([{ ...finding("STORAGE_OFFLINE", "n1", reason), wayOut }], [], true);
    assert.equal(`${shown.reason} ${shown.wayOut}`, `Storage nas is offline. M${wayOut.slice(1)}.`);
  }
});
