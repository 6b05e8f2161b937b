import assert from "node:assert/strict";
import { test } from "node:test";

import { rootHeaders } from "../api/root-password.js";
import { BLANK, printed, settingIn, TYPES } from "./types.js";

test("a setting is trimmed, unless it is a password", () => {
  const values = { ...BLANK, path: " /a ", password: " b ", keyring: "[client.c]\n\tkey = d", shared: true };
  const keys = ["path", "password", "keyring", "shared", "sparse", "pool"] as const;
  assert.deepEqual(
    keys.map((key) => printed(key, values)),
    ["/a", " b ", "[client.c]\n\tkey = d\n", "1", "", ""],
  );
});

test("a rejection is traced to its setting, whatever the storage is called", () => {
  const inputs = TYPES.zfspool?.inputs ?? [];
  assert.equal(settingIn("storage 'pool': invalid value 'blocksize=3k'", inputs), "blocksize");
  assert.equal(settingIn("storage 'a': invalid 'pool tank@old'", inputs), "pool");
  assert.equal(settingIn("storage 'sparse': invalid content 'iso'", inputs), undefined);
});

test("any root password fits into a header", () => {
  assert.deepEqual(Object.values(rootHeaders({ rootPassword: "ä\n😀" })), ["w6QK8J+YgA=="]);
  assert.equal(rootHeaders({ rootPassword: "a", rootCode: "123 456" })["quorate-second-factor"], "123456");
});
