import assert from "node:assert/strict";
import { test } from "node:test";

import { parseInterfaces, reachable } from "./agent.js";

const address = (text: string, prefix: number) => ({ "ip-address": text, prefix });

test("loopback and link-local addresses are left out", () => {
  const reply = [
    { name: "lo", "ip-addresses": [address("127.0.0.1", 8), address("::1", 128)] },
    { name: "eth0", "ip-addresses": [address("192.0.2.5", 24), address("fe80::1", 64)] },
  ];
  assert.deepEqual(reachable(parseInterfaces(JSON.stringify(reply))), [{ name: "eth0", addresses: ["192.0.2.5/24"] }]);
});

test("any JSON yields a bounded list of short texts", () => {
  const odd = [
    null,
    1,
    "x".repeat(5000),
    {},
    [],
    [null, { "ip-address": {} }],
    Array(500).fill(address("y".repeat(500), 1)),
  ];
  const replies = odd.flatMap((a) => [
    a,
    ...odd.map((b) =>
      Array(70)
        .fill({ name: a, "ip-addresses": b })
        .slice(0, a ? 2 : 70),
    ),
  ]);
  for (const reply of replies) {
    const interfaces = parseInterfaces(JSON.stringify(reply));
    assert.ok(interfaces.length <= 64);
    for (const { name, addresses } of interfaces) {
      assert.ok(addresses.length <= 32);
      assert.ok([name, ...addresses].every((text) => typeof text === "string" && text.length <= 201));
    }
  }
});
