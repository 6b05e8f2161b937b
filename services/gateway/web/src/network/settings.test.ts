import assert from "node:assert/strict";
import { test } from "node:test";

import { changesOf, valuesOf } from "./settings.js";

const STORED = { autostart: "1", cidr: "10.1.1.11/24", slaves: "a b", bond_mode: "active-backup", "bond-primary": "a" };

test("only changed settings are sent, and one that no longer applies is removed", () => {
  assert.deepEqual(changesOf(STORED, valuesOf(STORED)), {});
  assert.deepEqual(changesOf(STORED, { ...valuesOf(STORED), bond_mode: "802.3ad" }), {
    bond_mode: "802.3ad",
    "bond-primary": "",
  });
  assert.deepEqual(changesOf(STORED, { ...valuesOf(STORED), dhcp: true }), { method: "dhcp", cidr: "" });
  assert.deepEqual(changesOf(undefined, valuesOf({})), { autostart: "0" });
});

test("no node gets the address of another", () => {
  const values = { ...valuesOf(STORED), cidr: "10.1.1.99/24", mtu: "9000", "of hp2": "fd00::2/64" };
  assert.deepEqual(changesOf(STORED, values, "hp2"), { mtu: "9000", cidr6: "fd00::2/64" });
  assert.deepEqual(changesOf(STORED, values, "hp3"), { mtu: "9000" });
});
