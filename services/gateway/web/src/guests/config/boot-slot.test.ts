import assert from "node:assert/strict";
import { test } from "node:test";

import { bootAfterAdding, bootAfterDeleting, bootAfterRemoving, vacantBootSlot } from "./boot-slot.js";
import { bootOrder, type Change, type Config } from "./model.js";

const DEVICES = { sata0: "local:100/a.raw", scsi1: "local:100/b.raw", ide2: "none,media=cdrom", net0: "virtio" };

const changed = (config: Config, change: Change): Config =>
  new Map([...new Map([...config, ...Object.entries(change)])].filter(([, value]) => value));

test("a boot disk that is detached and attached has the same slot and boot order", () => {
  const settings: Change[] = [
    { boot: "order=sata0;ide2" },
    { boot: "order=ide2;sata0;scsi1" },
    { bootdisk: "sata0" },
    {},
  ];
  for (const boot of settings) {
    const before = changed(new Map(), { ...DEVICES, ...boot });
    assert.equal(vacantBootSlot(before), undefined);
    const detached = changed(before, { sata0: "", ...bootAfterRemoving(before, "sata0") });
    assert.equal(vacantBootSlot(detached), "sata0");
    const attached = changed(detached, { sata0: DEVICES.sata0, ...bootAfterAdding(detached, "sata0") });
    assert.deepEqual(bootOrder(attached), bootOrder(before));
  }
});

test("other devices leave and join the order", () => {
  const config = changed(new Map(), { ...DEVICES, boot: "order=ide2;sata0;scsi1" });
  assert.deepEqual(bootAfterRemoving(config, "scsi1"), { boot: "order=ide2;sata0" });
  assert.deepEqual(bootAfterRemoving(config, "ide2"), { boot: "order=sata0;scsi1" });
  assert.deepEqual(bootAfterRemoving(config, "net0"), {});
  assert.deepEqual(bootAfterAdding(config, "scsi2"), { boot: "order=ide2;sata0;scsi1;scsi2" });
});

test("a slot is kept free only while a detached disk could return to it", () => {
  const config = changed(new Map(), { ...DEVICES, sata0: "", unused0: DEVICES.sata0, boot: "order=sata0;ide2" });
  assert.deepEqual(bootAfterDeleting(config, "unused0"), { boot: "order=ide2" });
  assert.deepEqual(bootAfterDeleting(changed(config, { unused1: "local:100/c.raw" }), "unused1"), {});
  assert.deepEqual(bootAfterDeleting(changed(config, { sata0: "local:100/c.raw" }), "unused0"), {});
});
