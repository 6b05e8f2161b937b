import assert from "node:assert/strict";
import { test } from "node:test";

import { isOn, parseProperties, printProperties, withProperties } from "./properties.js";

test("a change keeps unknown keys and their order", () => {
  const disk = "local:100/a.raw,future=1,size=4G,cache=none";
  assert.equal(
    withProperties(disk, { size: "8G", cache: undefined, ssd: "1" }, "file"),
    "local:100/a.raw,future=1,size=8G,ssd=1",
  );
  assert.equal(withProperties("size=4G,file=local:1", {}, "file"), "local:1,size=4G");
  assert.equal(withProperties("", { file: "a=b" }, "file"), "file=a=b");
});

test("a value is either rejected or read back unchanged", () => {
  let seed = 1;
  const random = (below: number) => {
    seed = (seed * 48271) % 2147483647;
    return seed % below;
  };
  const word = () => Array.from({ length: 1 + random(4) }, () => "abc1:/;=é,\n"[random(11)]).join("");
  let accepted = 0;
  for (let round = 0; round < 2000; round++) {
    const properties = new Map(["file", "size"].map((key) => [key, word()]));
    if ([...properties.values()].some((value) => /[,\n]/.test(value))) {
      assert.throws(() => printProperties(properties, "file"), /comma or a line break/);
    } else {
      assert.deepEqual(parseProperties(printProperties(properties, "file"), "file"), properties);
      accepted++;
    }
  }
  assert.ok(accepted > 500);
});

test("a key cannot add a property", () => {
  assert.throws(() => withProperties("", { "a=1,b": "2" }), /not a valid property name/);
});

test("booleans have several spellings", () => {
  assert.deepEqual(
    ["1", "on", "Yes", "0", "off", undefined].map((value) => isOn(value)),
    [true, true, true, false, false, false],
  );
  assert.equal(isOn(undefined, true), true);
});
