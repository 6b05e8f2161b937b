import assert from "node:assert/strict";
import { test } from "node:test";

import { runBounded } from "./bounded.js";

const ITEMS = Array.from({ length: 60 }, (_, index) => index);

test("every item runs once, and the limits are reached but never exceeded", async () => {
  for (const [keys, total, perKey] of [
    [1, 8, 2],
    [3, 4, 2],
    [7, 2, 1],
    [5, 16, 3],
  ] as const) {
    const [running, done] = [new Set<number>(), [] as number[]];
    let peak = 0;
    const work = async (item: number) => {
      running.add(item);
      peak = Math.max(peak, running.size);
      assert.ok([...running].filter((other) => other % keys === item % keys).length <= perKey);
      for (let turn = 0; turn <= (item * 7) % 11; turn++) await Promise.resolve();
      running.delete(item);
      done.push(item);
    };
    await runBounded(ITEMS, { total, perKey, key: (item) => String(item % keys) }, work, new AbortController().signal);
    assert.deepEqual(
      done.sort((a, b) => a - b),
      ITEMS,
    );
    assert.equal(peak, Math.min(total, keys * perKey));
  }
});

test("no item starts after an abort", async () => {
  const [stop, begun] = [new AbortController(), [] as number[]];
  const work = async (item: number) => {
    if (begun.push(item) === 3) stop.abort();
  };
  await runBounded(ITEMS, { total: 2, perKey: 2, key: () => "" }, work, stop.signal);
  assert.deepEqual(begun, [0, 1, 2]);
});
