import assert from "node:assert/strict";
import { test } from "node:test";

import { parseRoute, printRoute } from "./url.js";

test("any segment survives printing and parsing", () => {
  let seed = 7;
  const random = (below: number) => {
    seed = (seed * 48271) % 2147483647;
    return seed % below;
  };
  const word = () => Array.from({ length: 1 + random(5) }, () => "a1/%#? :é."[random(10)]).join("");
  for (let round = 0; round < 1000; round++) {
    const [node, name, tab, ...rest] = Array.from({ length: 3 + random(3) }, word);
    assert.deepEqual(parseRoute(printRoute("storage", node, name, tab, ...rest)), {
      kind: "storage",
      ids: [node, name],
      tab,
      rest,
    });
  }
});

test("an empty URL names the cluster", () => {
  assert.equal(parseRoute("").kind, "cluster");
});

test("a malformed URL names no page", () => {
  for (const hash of ["#/guest", "#/storage/a", "#/constructor", "#/%E0%A4%A"])
    assert.equal(parseRoute(hash).kind, "unknown");
});
