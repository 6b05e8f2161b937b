import assert from "node:assert/strict";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";

import { ListResourcesResponseSchema } from "../../gen/quorate/usage/v1/usage_pb.js";
import { guestFilter } from "./guest-filter.js";
import { branches, flatten, GROUPINGS, idOf } from "./tree-model.js";

const resources = create(ListResourcesResponseSchema, {
  nodes: [{ name: "a" }],
  pools: [{ name: "dev" }],
  guests: [
    { vmid: 100, name: "Web", node: "a", pool: "dev", tags: ["prod", "eu"] },
    { vmid: 101, name: "db", node: "removed", pool: "hidden", type: "lxc", tags: ["production"] },
    { vmid: 102, name: "base", node: "a", template: true },
  ],
});

test("every grouping shows every guest", () => {
  for (const grouping of GROUPINGS) {
    const ids = flatten("lab", branches(grouping, resources), () => true).map(({ item }) => idOf(item));
    for (const { vmid } of resources.guests) assert.ok(ids.includes(`guest/${vmid}`), `${vmid} by ${grouping}`);
  }
});

test("a collapsed branch has no rows below it", () => {
  const rows = flatten("lab", branches("tag", resources), (id) => id === "tag/prod");
  assert.deepEqual(
    rows.map(({ item }) => idOf(item)),
    ["cluster", "tag/eu", "tag/prod", "guest/100", "tag/production", "folder/No tags"],
  );
});

test("words match parts, and fields match exactly", () => {
  const found = (query: string) => resources.guests.filter(guestFilter(query)).map(({ vmid }) => vmid);
  assert.deepEqual(found(" "), [100, 101, 102]);
  assert.deepEqual(found("PROD"), [100, 101]);
  assert.deepEqual(found("tag:prod"), [100]);
  assert.deepEqual(found("node:a web"), [100]);
  assert.deepEqual(found("container"), [101]);
  assert.deepEqual(found(".*"), []);
});
