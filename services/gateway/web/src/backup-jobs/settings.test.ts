import assert from "node:assert/strict";
import { test } from "node:test";

import { type JobValues, type Settings, changedEntries, policyOf, scopeOf, valuesOf } from "./settings.js";

function sent(stored: Settings, edits: Partial<JobValues>): Settings {
  return Object.fromEntries(
    changedEntries(stored, { ...valuesOf(stored), ...edits }).map(({ key, value }) => [key, value]),
  );
}

test("an edit sends only what changed, and the storage", () => {
  const stored = { schedule: "daily", vmid: "101 100", storage: "nas", compress: "1", maxfiles: "3", mailto: "root" };
  assert.deepEqual(sent(stored, { schedule: "2:30" }), { schedule: "2:30", storage: "nas" });
  assert.deepEqual(sent({ schedule: "daily" }, {}), { all: "1", storage: "local" });
});

test("selected guests never become excluded ones, nor the reverse", () => {
  assert.deepEqual(sent({ vmid: "101 100" }, { selection: "all" }), { all: "1", vmid: "", storage: "local" });
  assert.deepEqual(sent({ all: "1", exclude: "100" }, { selection: "vmid", vmids: ["102"] }), {
    all: "",
    exclude: "",
    vmid: "102",
    storage: "local",
  });
  assert.deepEqual(valuesOf({ all: "1", exclude: "100" }).vmids, []);
});

test("the scope counts the excluded guests", () => {
  assert.equal(scopeOf(valuesOf({ all: "1", exclude: "100,101" })), "All but 2");
  assert.equal(scopeOf(valuesOf({ all: "1", node: "hp1" })), "All on hp1");
});

test("the older retention keys are read, and removed with a new policy", () => {
  assert.equal(policyOf(valuesOf({ maxfiles: "3" })), "keep-last=3");
  assert.equal(policyOf(valuesOf({ maxfiles: "0" })), "keep-all=1");
  assert.equal(policyOf(valuesOf({ remove: "0", "prune-backups": "keep-last=1" })), "keep-all=1");
  assert.deepEqual(sent({ all: "1", maxfiles: "3" }, { retention: "storage" }), {
    "prune-backups": "",
    maxfiles: "",
    storage: "local",
  });
});

test("a snapshot job is sent no setting of a backup", () => {
  const stored = { schedule: "hourly", all: "1", "prune-snapshots": "keep-last=3" };
  assert.deepEqual(changedEntries(stored, { ...valuesOf(stored, "snapshot"), "keep-daily": "2", mailWhen: "always" }), [
    { key: "prune-snapshots", value: "keep-last=3,keep-daily=2" },
    { key: "mailnotification", value: "always" },
  ]);
});
