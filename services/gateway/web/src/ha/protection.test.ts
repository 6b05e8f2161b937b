import assert from "node:assert/strict";
import { test } from "node:test";

import { Protection_State as State } from "../../gen/quorate/ha/v1/ha_pb.js";
import { describeProtection, failsOver, needsAttention, tally } from "./protection.js";

const having = (holds: (verdict: { state: State }) => boolean) =>
  Object.entries(State).flatMap(([name, state]) => (typeof state === "number" && holds({ state }) ? name : []));

test("only a guest that HA would recover looks protected or is promised a recovery", () => {
  assert.deepEqual(
    having((verdict) => describeProtection(verdict)[0] === "good"),
    ["PROTECTED"],
  );
  assert.deepEqual(having(failsOver), ["PROTECTED", "RECOVERING"]);
  assert.deepEqual(having(needsAttention), ["UNPROTECTED", "RECOVERING", "BLOCKED", "ERROR", "UNKNOWN"]);
});

test("a missing verdict, or one of a later release, is unknown", () => {
  for (const verdict of [undefined, { state: 99 as State }]) {
    assert.equal(describeProtection(verdict)[1], "Unknown");
    assert.ok(!failsOver(verdict));
  }
});

test("a healthy, an ignored and an unrecoverable guest count as one protected guest", () => {
  const verdicts = [State.IGNORED, State.UNPROTECTED, State.PROTECTED].map((state) => ({ state }));
  assert.equal(tally(verdicts), "1 protected, 1 not protected, 1 ignored");
});
