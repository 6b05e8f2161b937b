import assert from "node:assert/strict";
import { test } from "node:test";

import { exposure } from "./settings.js";

test("a resource without a usable replica, or exempt from fencing, is not protected", () => {
  const safe = { fencing: "kill", fencingCause: "it uses a host device", unprotectedReason: "" };
  assert.equal(exposure(safe), "");
  assert.equal(exposure({ ...safe, fencing: "exempt" }), "No automatic failover: it uses a host device");
  assert.equal(exposure({ ...safe, unprotectedReason: "its job is disabled" }), "No failover: its job is disabled");
});
