import assert from "node:assert/strict";
import { test } from "node:test";

import { describeService, exposure } from "./settings.js";

test("a resource without a usable replica, or exempt from fencing, is not protected", () => {
  const safe = { fencing: "kill", fencingCause: "it uses a host device", unprotectedReason: "" };
  assert.equal(exposure(safe), "");
  assert.equal(exposure({ ...safe, fencing: "exempt" }), "No automatic failover: it uses a host device");
  assert.equal(exposure({ ...safe, unprotectedReason: "its job is disabled" }), "No failover: its job is disabled");
});

test("a resource counts as started only on a node that is online", () => {
  assert.deepEqual(describeService({ state: "started", node: "hp1" }, ["hp1"]), ["good", "Started"]);
  assert.equal(describeService({ state: "started", node: "hp2" }, ["hp1"])[0], "warn");
  assert.deepEqual(describeService({ state: "recovery", node: "hp2" }, ["hp1"]), ["warn", "Recovering"]);
});
