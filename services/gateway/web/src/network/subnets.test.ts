import assert from "node:assert/strict";
import { test } from "node:test";

import { addressIn, commonSubnets, subnetOf } from "./subnets.js";

test("an address has one network, and other text has none", () => {
  assert.equal(subnetOf(" 10.1.7.11/22 "), "10.1.4.0/22");
  assert.equal(subnetOf("FD00:0:0:1ff::11/60"), "fd00:0:0:1f0::/60");
  assert.equal(subnetOf("::1/0"), "::/0");
  for (const text of ["", "10.1.1.1", "10.1.1/24", "10.1.1.256/24", "10.1.1.1/33", "1::2::3/64", "::/129"])
    assert.equal(subnetOf(text), "", text);
});

test("a network is common if every node has an address in it", () => {
  const second = ["fd00::2/64", "10.1.1.12/25"];
  assert.deepEqual(commonSubnets([["192.0.2.11/24", "10.1.1.11/24"], second]), ["10.1.1.0/24"]);
  assert.equal(addressIn("10.0.0.0/8", second), "10.1.1.12");
  assert.equal(addressIn("nonsense", second), undefined);
});
