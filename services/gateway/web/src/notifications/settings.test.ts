import assert from "node:assert/strict";
import { test } from "node:test";

import { areHeaders, changedSettings, defaultsOf, hasContradiction, type Values, valuesOf } from "./settings.js";

function sent(lists: Record<string, string[]>, edits: Partial<Values>) {
  const stored = Object.fromEntries(Object.entries(lists).map(([key, values]) => [key, { values }]));
  const changed = changedSettings(stored, { ...valuesOf("", stored), ...edits });
  return Object.fromEntries(Object.entries(changed).map(([key, { values }]) => [key, values]));
}

test("an edit sends only what changed", () => {
  const stored = {
    mailto: ["a@x", "b@x"],
    username: ["a"],
    secret: ["name=key"],
    body: ["{not base64}"],
    author: ["A"],
  };
  assert.deepEqual(sent(stored, { author: " ", enabled: false }), { author: [], disable: ["1"] });
  assert.deepEqual(sent(stored, { mailto: " c@x;d@x, " }), { mailto: ["c@x", "d@x"] });
});

test("the selected severities are one condition", () => {
  const merged = { "match-severity": ["warning,error"] };
  const separate = { "match-severity": ["warning", "error"] };
  assert.deepEqual(sent({}, { "match-severity": ["warning", "error"] }), merged);
  assert.deepEqual(sent(separate, { "match-severity": ["warning", "error"] }), merged);
  assert.deepEqual(sent(separate, {}), {});
  assert.deepEqual(sent({ ...separate, mode: ["any"] }, { mode: "all" }), { ...merged, mode: ["all"] });
});

test("only the severities that a matcher lets pass are selected", () => {
  const stored = { "match-severity": { values: ["warning", "error"] } };
  assert.deepEqual([valuesOf("", stored)["match-severity"], hasContradiction(stored)], [[], true]);
  assert.deepEqual(valuesOf("", { ...stored, mode: { values: ["any"] } })["match-severity"], ["warning", "error"]);
  assert.ok(!hasContradiction({}));
});

test("a webhook with only a URL sends the notification", () => {
  const { body, header } = valuesOf("", changedSettings({}, valuesOf("", defaultsOf("webhook"))));
  assert.deepEqual(Object.keys(JSON.parse(body.replace(/{{ json \w+ }}/g, '""'))), ["title", "message", "severity"]);
  assert.equal(header, "Content-Type: application/json");
});

test("a secret is kept, replaced or removed", () => {
  const secret = [
    { name: "a", value: "" },
    { name: "b", value: "x" },
  ];
  assert.deepEqual(sent({ secret: ["name=a", "name=b", "name=c"] }, { secret }), {
    secret: ["name=a", "name=b,value=eA=="],
  });
  assert.deepEqual(sent({ username: ["a"] }, { password: " p " }), { password: [" p "] });
  assert.deepEqual(sent({ username: ["a"] }, { username: "" }), { username: [], password: [] });
});

test("headers, bodies and conditions keep their punctuation", () => {
  for (const text of ["a", "a: b", "x,value=y", '{"ü": "🙂"}', "a==;"]) {
    const values = { ...valuesOf("", {}), header: `A: ${text}\nB: 1`, body: ` ${text}\n`, "match-field": `${text}\nb` };
    assert.deepEqual(valuesOf("", changedSettings({}, values)), values);
  }
  assert.deepEqual(["", " A : b\r\n\r\nC:d", "A", "A,value=x: y"].map(areHeaders), [true, true, false, false]);
});
