import assert from "node:assert/strict";
import { test } from "node:test";
import { timestampFromMs } from "@bufbuild/protobuf/wkt";

import { predates } from "./guest.js";

test("a guest's history begins with the task that created it", () => {
  const ended = (ms?: number) => ({ id: "100", endTime: ms === undefined ? undefined : timestampFromMs(ms) });
  const guest = { incarnation: 50_400n };
  assert.deepEqual(
    [49_000, 50_000, 51_000, undefined].map((ms) => predates(ended(ms), guest)),
    [true, false, false, false],
  );
  assert.ok(!predates(ended(1000), { incarnation: 0n }) && !predates(ended(1000), {}));
});
