import assert from "node:assert/strict";
import { test } from "node:test";
import { create, type MessageInitShape } from "@bufbuild/protobuf";

import { WatchResourcesResponseSchema } from "../../gen/quorate/usage/v1/usage_pb.js";
import { applyResources, findGuest, guests } from "./resources.js";

const receive = (message: MessageInitShape<typeof WatchResourcesResponseSchema>) =>
  applyResources(create(WatchResourcesResponseSchema, message));
const vmids = () => guests.value.map(({ vmid }) => vmid);

test("a snapshot replaces the store only when it is complete", () => {
  receive({ snapshotStart: true, snapshotEnd: true, guests: [{ vmid: 100 }] });
  receive({ snapshotStart: true, guests: [{ vmid: 101 }] });
  assert.deepEqual(vmids(), [100]);
  // The connection was lost, and the next snapshot starts over.
  receive({ snapshotStart: true, guests: [{ vmid: 1000 }] });
  receive({ snapshotEnd: true, guests: [{ vmid: 102 }] });
  assert.deepEqual(vmids(), [102, 1000]);
});

test("changes apply at once, and a heartbeat changes nothing", () => {
  receive({ snapshotStart: true, snapshotEnd: true, guests: [{ vmid: 100 }, { vmid: 101 }] });
  receive({ guests: [{ vmid: 101, name: "db" }], removedGuests: [100] });
  assert.deepEqual(vmids(), [101]);
  assert.equal(findGuest(101)?.name, "db");
  const before = guests.value;
  receive({});
  assert.equal(guests.value, before);
});
