import assert from "node:assert/strict";
import { test } from "node:test";

import { chordsOf } from "./keys.js";

const codes = (text: string) => chordsOf(text).map((chord) => chord.map(([, code]) => code).join("+"));

test("every printable ASCII character has a chord of its own", () => {
  const printable = Array.from({ length: 95 }, (_, index) => 32 + index);
  const text = String.fromCharCode(...printable);
  assert.equal(new Set(codes(text)).size, 95);
  assert.deepEqual(
    chordsOf(text).map((chord) => chord.at(-1)?.[0]),
    printable,
  );
  assert.deepEqual(codes("aA2@\r\n"), ["KeyA", "ShiftLeft+KeyA", "Digit2", "ShiftLeft+Digit2", "Enter"]);
});

test("a character without a key is named", () => {
  assert.throws(() => chordsOf("a😀"), /no key for "😀"/);
});
