import assert from "node:assert/strict";
import { test } from "node:test";

import { CONTAINER, cloudInitOf, containerConfig, cpuFor, NAT, NO_NIC, presetOf, VM, vmConfig } from "./plan.js";

const place = { name: "web", storage: "nas", bridge: "vmbr0" };

test("a VM from an ISO image boots its disk before the installer", () => {
  const config = vmConfig({ ...VM, ...place, image: "nas:iso/a.iso", user: "left-over" }, "qcow2");
  assert.equal(config.scsi0, "nas:32,format=qcow2");
  assert.equal(config.ide2, "nas:iso/a.iso,media=cdrom");
  assert.equal(config.boot, "order=scsi0;ide2;net0");
  assert.equal(config.ciuser, undefined);
});

test("a cloud image is imported, and gets DHCP unless it has no NIC", () => {
  const values = { ...VM, ...place, source: "cloud" as const, image: "nas:import/a.qcow2", gateway: "192.0.2.1" };
  const config = vmConfig(values, "");
  assert.equal(config.scsi0, "nas:0,import-from=nas:import/a.qcow2");
  assert.deepEqual([config.scsi1, config.ipconfig0], ["nas:cloudinit", "ip=dhcp"]);
  assert.equal(vmConfig({ ...values, bridge: NO_NIC }, "").ipconfig0, "");
  assert.equal(vmConfig({ ...values, bridge: NAT, vlan: "5" }, "").net0, "virtio");
});

test("Windows 11 gets Secure Boot, a TPM and devices that its installer knows", () => {
  const config = vmConfig({ ...VM, ...place, ...presetOf("win11"), source: "empty" }, "");
  assert.equal(config.efidisk0, "nas:1,efitype=4m,pre-enrolled-keys=1");
  assert.deepEqual([config.tpmstate0, config.sata0], ["nas:1,version=v2.0", "nas:64"]);
  assert.match(config.net0, /^e1000e,/);
});

test("a clone keeps the template's cloud-init values unless they are filled in", () => {
  assert.deepEqual(Object.values(cloudInitOf(VM)), ["", "", "", ""]);
  const ipconfig = (address: string) =>
    cloudInitOf({ ...VM, address }, "ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto").ipconfig0;
  assert.equal(ipconfig("192.0.2.6/24"), "ip=192.0.2.6/24,gw=192.0.2.1,ip6=auto");
  assert.equal(ipconfig("dhcp"), "ip=dhcp,ip6=auto");
});

test("the forms have the initial values of the settings table, and leave the CPU type to the node", () => {
  const vm = vmConfig({ ...VM, ...place, source: "empty" }, "");
  assert.deepEqual([vm.cpu, vm.scsihw], ["", "virtio-scsi-single"]);
  assert.equal(containerConfig({ ...CONTAINER, ...place }).unprivileged, "1");
});

test("a comma cannot add a property to a container's NIC", () => {
  const config = containerConfig({ ...CONTAINER, ...place, address: "192.0.2.5/24", gateway: "192.0.2.1" });
  assert.equal(config.net0, "name=eth0,ip=192.0.2.5/24,gw=192.0.2.1,bridge=vmbr0,firewall=1");
  assert.throws(() => containerConfig({ ...CONTAINER, ...place, vlan: "5,trunks=1-9" }), /comma/);
});

test("only the default CPU type is raised for an image that needs more", () => {
  assert.equal(cpuFor(VM.cpu, "x86-64-v3"), "x86-64-v3");
  assert.equal(cpuFor(VM.cpu, "x86-64-v2"), VM.cpu);
  assert.equal(cpuFor(VM.cpu), VM.cpu);
  assert.equal(cpuFor("host", "x86-64-v3"), "host");
});
