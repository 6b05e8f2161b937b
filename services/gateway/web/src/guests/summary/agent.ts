/** Reads what a guest agent reports. Its replies come from the guest, so nothing about them is assumed. */

/** A network interface inside a guest. */
export interface GuestInterface {
  name: string;
  addresses: string[];
}

const INTERFACES_MAX = 64;
const ADDRESSES_MAX = 32;

const field = (object: unknown, name: string): unknown =>
  typeof object === "object" && object !== null ? Reflect.get(object, name) : undefined;
const text = (value: unknown) =>
  typeof value === "string" || typeof value === "number" ? String(value).slice(0, 100) : "";
const items = (value: unknown, most: number): unknown[] => (Array.isArray(value) ? value.slice(0, most) : []);

/** The interfaces in the reply to `guest-network-get-interfaces`. Throws if it is not JSON. */
export const parseInterfaces = (reply: string): GuestInterface[] =>
  items(JSON.parse(reply), INTERFACES_MAX).map((one) => ({
    name: text(field(one, "name")),
    addresses: items(field(one, "ip-addresses"), ADDRESSES_MAX)
      .map((address) => [text(field(address, "ip-address")), text(field(address, "prefix"))])
      .flatMap(([address, prefix]) => (address ? [prefix ? `${address}/${prefix}` : address] : [])),
  }));

/** The interfaces that have an address other than a loopback or link-local one, with only those addresses. */
export const reachable = (interfaces: GuestInterface[]): GuestInterface[] =>
  interfaces
    .map((one) => ({
      ...one,
      addresses: one.addresses.filter((address) => !/^(127\.|::1(\/|$)|fe80:)/i.test(address)),
    }))
    .filter((one) => one.addresses.length > 0);
