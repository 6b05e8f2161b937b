import assert from "node:assert/strict";
import { test } from "node:test";

import { downloadOf, nameInUrl, nameProblem, parseChecksum, safeName, splitCompression } from "./filenames.js";

test("every name becomes one that a storage accepts", () => {
  const letters = [...'aZ09.-_+ /\\,"%\nä😀'];
  let seed = 28;
  const below = (limit: number) => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % limit;
  };
  for (let round = 0; round < 500; round++) {
    const name = safeName(`${Array.from({ length: below(300) }, () => letters[below(letters.length)]).join("")}x.iso`);
    assert.match(name, /^[\w+][\w.+-]{0,199}$/);
    assert.equal(nameProblem(name, "iso"), "");
  }
});

test("a name needs an extension of its content type", () => {
  assert.equal(nameProblem("a.IMG", "import"), "");
  assert.match(nameProblem("a.qcow2", "iso"), /\.iso, \.img/);
  assert.match(nameProblem("../a.iso", "iso"), /letters/);
});

test("a URL gives the name and the compression", () => {
  assert.deepEqual(splitCompression(nameInUrl("https://example.org/a/b%2Bc.qcow2.XZ?d=e.gz")), ["b+c.qcow2", "xz"]);
  assert.deepEqual(downloadOf("https://example.org/a.tar.zst", "vztmpl"), ["a.tar.zst", ""]);
  assert.deepEqual(downloadOf("https://example.org/a.raw.zst", "import"), ["a.raw", "zst"]);
  assert.deepEqual(splitCompression("a.iso"), ["a.iso", ""]);
  assert.deepEqual(["a.iso", "https://example.org/%"].map(nameInUrl), ["", ""]);
});

test("the length of a checksum selects its algorithm", () => {
  assert.deepEqual(parseChecksum(` ${"Ab".repeat(32)}  a.iso\n`), { checksum: "ab".repeat(32), algorithm: "sha256" });
  assert.equal(parseChecksum("0".repeat(128))?.algorithm, "sha512");
  for (const text of ["", "0".repeat(63), "g".repeat(64)]) assert.equal(parseChecksum(text), undefined);
});
