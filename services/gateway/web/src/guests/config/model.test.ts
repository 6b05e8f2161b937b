import assert from "node:assert/strict";
import { test } from "node:test";

import { checkIpv4, checkIpv6, checkKeys, checkName } from "./checks.js";
import { changeOf, type Input, problems, readAll } from "./inputs.js";
import {
  bootOrder,
  decodeKeys,
  driveKind,
  encodeKeys,
  freeKey,
  propertiesOf,
  sizeBytes,
  withChanges,
} from "./model.js";

const config = (values: Record<string, string>) => new Map(Object.entries(values));

/** Seeded texts from an alphabet. */
function* texts(alphabet: string[], total: number) {
  let seed = 1;
  const next = (below: number) => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % below;
  };
  for (let index = 0; index < total; index++)
    yield Array.from({ length: next(12) }, () => alphabet[next(alphabet.length)]).join("");
}

const NIC: Input[] = [
  { key: "net0", property: "model", label: "" },
  { key: "net0", property: "tag", label: "" },
  { key: "net0", property: "firewall", label: "", type: "flag" },
];

test("an edit keeps the MAC address, unknown properties and a concurrent change", () => {
  const initial = readAll(NIC, config({ net0: "virtio=BC:24:11:00:00:01,firewall=1,future=x" }));
  const latest = config({ net0: "virtio=BC:24:11:00:00:01,firewall=1,future=x,tag=7" });
  const change = changeOf(NIC, initial, { ...initial, "net0.model": "e1000", "net0.firewall": false }, latest);
  assert.deepEqual(change, { net0: "e1000,macaddr=BC:24:11:00:00:01,future=x,tag=7" });
  assert.deepEqual(changeOf(NIC, initial, initial, latest), {});
});

test("a flag at its default removes its key", () => {
  const inputs: Input[] = [{ key: "acpi", label: "", type: "flag", fallback: "1" }];
  assert.deepEqual(changeOf(inputs, { acpi: false }, { acpi: true }, config({ acpi: "0" })), { acpi: "" });
  assert.deepEqual(changeOf(inputs, { acpi: true }, { acpi: false }, config({})), { acpi: "0" });
});

test("a property that an edit hides is removed", () => {
  const inputs: Input[] = [
    { key: "ipconfig0", property: "ip", label: "" },
    { key: "ipconfig0", property: "gw", label: "", when: (values) => values["ipconfig0.ip"] !== "dhcp" },
  ];
  const before = config({ ipconfig0: "ip=192.0.2.5/24,gw=192.0.2.1" });
  const initial = readAll(inputs, before);
  assert.deepEqual(changeOf(inputs, initial, { ...initial, "ipconfig0.ip": "dhcp" }, before), { ipconfig0: "ip=dhcp" });
});

test("typed text is rejected, or becomes exactly one property", () => {
  const inputs: Input[] = [{ key: "mp0", property: "mp", label: "" }];
  const before = config({ mp0: "local:1,mp=/old" });
  const initial = readAll(inputs, before);
  for (const text of texts([..."ab/,=; ", "ro=1"], 2000)) {
    const values = { "mp0.mp": text };
    if (problems(inputs, initial, values)["mp0.mp"]) continue;
    const after = Object.fromEntries(propertiesOf("mp0", changeOf(inputs, initial, values, before).mp0));
    assert.deepEqual(after, { volume: "local:1", ...(text.trim() && { mp: text.trim() }) }, text);
  }
});

test("SSH keys survive encoding, and any stored value decodes", () => {
  for (const text of texts([..."aZ9+/= %\n@'()*!é€😀"], 2000)) {
    assert.match(encodeKeys(text), /^[\w.~%-]*$/);
    assert.equal(decodeKeys(encodeKeys(text)), text.trim());
  }
  assert.equal(decodeKeys("100%%20%zz"), "100% %zz");
});

test("drives are told apart by their volume", () => {
  assert.equal(driveKind("ide2", "local:100/vm-100-cloudinit.qcow2,media=cdrom"), "cloudinit");
  assert.equal(driveKind("scsi1", "lvm:cloudinit"), "cloudinit");
  assert.equal(driveKind("ide2", "local:iso/vm-100-cloudinit.iso,media=cdrom"), "cdrom");
  assert.equal(driveKind("scsi0", "volume=lvm:vm-100-disk-0"), "disk");
  assert.equal(
    withChanges("scsi0", "size=1G,volume=lvm:vm-100-disk-0", { ssd: "1" }),
    "lvm:vm-100-disk-0,size=1G,ssd=1",
  );
  assert.deepEqual(
    ["4096", "1.5K", "32G", "x"].map((size) => sizeBytes(size)),
    [4096, 1536, 32 * 2 ** 30, 0],
  );
});

test("the boot order follows the list, or else the legacy letters", () => {
  const devices = {
    virtio0: "s:a",
    scsi1: "s:b",
    ide2: "none,media=cdrom",
    ide0: "s:vm-1-cloudinit,media=cdrom",
    net0: "virtio",
  };
  assert.deepEqual(bootOrder(config(devices)), ["scsi1", "ide2", "net0"]);
  assert.deepEqual(bootOrder(config({ ...devices, boot: "nc", bootdisk: "virtio0" })), ["net0", "virtio0"]);
  assert.deepEqual(bootOrder(config({ ...devices, boot: "order=ide2;virtio0" })), ["ide2", "virtio0"]);
});

test("a slot whose removal or addition is pending is not free", () => {
  const state = {
    current: config({ net0: "a", efidisk0: "b" }),
    next: config({ net1: "a" }),
    pending: [],
    lxc: [],
    digest: "",
  };
  assert.equal(freeKey(state, "net"), "net2");
  assert.equal(freeKey(state, "efidisk"), undefined);
});

test("names, addresses and keys are checked", () => {
  const good = [
    checkName("web-1.example.org"),
    checkIpv4("192.0.2.5/24", []),
    checkIpv6("2001:db8::5/64", []),
    checkKeys("# a\nssh-ed25519 AAAAC3 me"),
  ];
  assert.deepEqual(good, [false, false, false, false]);
  for (const name of ["a_b", "-a", "a..b", "n".repeat(64)]) assert.ok(checkName(name), name);
  for (const address of ["192.0.2.5", "192.0.2.256/24", "192.0.2.5/33", "192.0.2.5/24,gw=x"])
    assert.ok(checkIpv4(address, []), address);
  assert.ok(checkIpv6("1::2::3/64", []));
  assert.match(String(checkKeys("ssh-rsa AAAAB3\nhello")), /Entry 2/);
});
