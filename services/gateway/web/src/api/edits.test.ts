import assert from "node:assert/strict";
import { test } from "node:test";

import { changedFields, rebased, rebasedList } from "./edits.js";

test("only edited fields are sent, including emptied ones", () => {
  const seen = { enabled: true, name: "Al", comment: "x", groups: ["a"] };
  assert.deepEqual(changedFields(seen, { ...seen, name: "Alice", comment: "", groups: ["a"] }), {
    name: "Alice",
    comment: "",
  });
});

test("a stale form keeps the changes of others", () => {
  const seen = { enabled: true, storage: "old", comment: "", guests: ["100", "101"] };
  const edited = { ...seen, comment: "mine", guests: ["100", "101", "103"] };
  const current = { enabled: false, storage: "new", comment: "theirs", guests: ["101", "102"] };
  assert.deepEqual(rebased(seen, edited, current), { ...current, comment: "mine", guests: ["101", "102", "103"] });
});

test("an item follows the user if the user changed it, and the current list otherwise", () => {
  for (let bits = 0; bits < 8; bits++) {
    const [seen = [], edited = [], current = []] = [1, 2, 4].map((bit) => (bits & bit ? ["x"] : []));
    assert.deepEqual(rebasedList(seen, edited, current), seen.length === edited.length ? current : edited);
  }
});
