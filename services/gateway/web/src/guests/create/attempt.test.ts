import assert from "node:assert/strict";
import { test } from "node:test";
import { Code } from "@connectrpc/connect";

import { ReasonError } from "../../api/errors.js";
import { createOnce } from "./attempt.js";

/** A cluster, and a function that submits the form once. `lose` drops the request or the response. */
function cluster() {
  const guests = new Map<number, { name: string; lock: string }>();
  const stored = new Map<string, string>();
  const memory = {
    getItem: (key: string) => stored.get(key) ?? null,
    setItem: (key: string, value: string) => void stored.set(key, value),
    removeItem: (key: string) => void stored.delete(key),
  };
  const submit = (name: string, lose?: "request" | "response", vmid = 0) => {
    const create = async (id: number) => {
      if (lose === "request") throw new TypeError("Failed to fetch");
      if (guests.has(id)) throw new ReasonError("the guest exists", "GUEST_EXISTS", Code.AlreadyExists);
      guests.set(id, { name, lock: "" });
      if (lose) throw new TypeError("Failed to fetch");
    };
    const steps = { create, nextVmid: async () => 100 + guests.size, find: async (id: number) => guests.get(id) };
    return createOnce({ name, vmid, ...steps }, memory);
  };
  return { guests, submit };
}

test("retries after a lost response create one guest, and a later submission another", async () => {
  const { guests, submit } = cluster();
  await assert.rejects(submit("web", "response"));
  await assert.rejects(submit("web", "request"));
  guests.set(100, { name: "VM 100", lock: "create" });
  await assert.rejects(submit("web"), /100 is being created/);
  guests.set(100, { name: "web", lock: "" });
  assert.deepEqual(await submit("web"), { vmid: 100, isRepeated: true });
  assert.equal(guests.size, 1);
  assert.deepEqual(await submit("web"), { vmid: 101, isRepeated: false });
});

test("another guest is never taken for the own one", async () => {
  const { submit } = cluster();
  await assert.rejects(submit("web", "request"));
  await submit("other");
  assert.deepEqual(await submit("web"), { vmid: 101, isRepeated: false });
  for (let round = 0; round < 2; round++) await assert.rejects(submit("web", undefined, 101), /exists/);
});
