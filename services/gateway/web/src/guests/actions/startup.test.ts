import assert from "node:assert/strict";
import { test } from "node:test";

import { stagesOf } from "./startup.js";

test("guests are grouped by their order, and those without one come last", () => {
  const guests = ["", "order=10", "order=2,up=5", "2,up=30", "up=1", "order=x", "order=0"];
  assert.deepEqual(stagesOf(guests, String), [
    { guests: ["order=0"], up: 0 },
    { guests: ["order=2,up=5", "2,up=30"], up: 30 },
    { guests: ["order=10"], up: 0 },
    { guests: ["", "up=1", "order=x"], up: 1 },
  ]);
});
