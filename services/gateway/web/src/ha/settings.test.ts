import assert from "node:assert/strict";
import { test } from "node:test";

import { describeService } from "./settings.js";

test("a resource counts as started only on a node that is online", () => {
  assert.deepEqual(describeService({ state: "started", node: "hp1" }, ["hp1"]), ["good", "Started"]);
  assert.equal(describeService({ state: "started", node: "hp2" }, ["hp1"])[0], "warn");
  assert.deepEqual(describeService({ state: "recovery", node: "hp2" }, ["hp1"]), ["warn", "Looking for a node"]);
});
