import assert from "node:assert/strict";
import { test } from "node:test";

import { allows, allowsSomewhere, type Grants } from "./acl.js";

const grants: Grants = new Map([
  ["/", { "VM.Audit": true, "Sys.Audit": false }],
  ["/vms/10", { "VM.Console": true }],
  ["/vms/11", {}],
]);

test("only propagating privileges are inherited", () => {
  assert.ok(allows(grants, "/vms/100", "VM.Audit"));
  assert.ok(allows(grants, "/", "Sys.Audit"));
  assert.ok(!allows(grants, "/nodes/a", "Sys.Audit"));
  assert.ok(!allows(grants, "/vms/100", "VM.Console"));
  assert.ok(!allows(new Map(), "/vms/100", "VM.Audit"));
});

test("a nearer entry replaces what is inherited", () => {
  assert.ok(allows(grants, "/vms/10", "VM.Console"));
  assert.ok(!allows(grants, "/vms/10", "VM.Audit"));
  assert.ok(!allows(grants, "/vms/11", "VM.Audit"));
});

test("a search below a path compares whole segments", () => {
  assert.ok(allowsSomewhere(grants, "/", "VM.Console"));
  assert.ok(allowsSomewhere(grants, "/vms/", "VM.Console"));
  assert.ok(!allowsSomewhere(grants, "/vms/1", "VM.Console"));
});
