import assert from "node:assert/strict";
import { test } from "node:test";

import { optionsOf, withOptions } from "./datacenter.js";

test("an edit keeps comments, other keys and unknown options", () => {
  const text = "# crs: ha=basic\ncrs: ha=static,future=1\nkeyboard: de";
  assert.equal(
    withOptions(text, "crs", { ha: "dynamic" }),
    "# crs: ha=basic\ncrs: ha=dynamic,future=1\nkeyboard: de\n",
  );
  assert.equal(withOptions(text, "crs", { ha: "", future: "" }), "# crs: ha=basic\nkeyboard: de\n");
  assert.equal(withOptions("", "ha", { shutdown_policy: "migrate" }), "ha: shutdown_policy=migrate\n");
  assert.equal(withOptions(text, "ha", {}), text);
  assert.throws(() => withOptions(text, "crs", { ha: "static\nfencing: hardware" }), /line break/);
});

test("what is written is read back, whatever the file held", () => {
  const lines = ["crs: a=1", "crs: a=2,b=3\r", "crs:", "# note", "", "ha: a=4", "crs-old: a=5"];
  let seed = 29;
  const pick = (below: number) => {
    seed = (seed * 48271) % 2147483647;
    return seed % below;
  };
  for (let round = 0; round < 500; round++) {
    const text = Array.from({ length: pick(6) }, () => lines[pick(lines.length)]).join("\n");
    const value = pick(2) ? "9" : "";
    const edited = withOptions(text, "crs", { a: value });
    assert.equal(optionsOf(edited, "crs").get("a") ?? "", value, text);
    assert.equal(optionsOf(edited, "crs").get("b"), optionsOf(text, "crs").get("b"), text);
    assert.deepEqual(optionsOf(edited, "ha"), optionsOf(text, "ha"), text);
  }
});
