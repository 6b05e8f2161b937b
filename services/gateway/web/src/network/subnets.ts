// The networks that addresses belong to.

/** An IPv6 address in its shortest form. Throws if it is invalid. */
const shortest = (address: string) => new URL(`http://[${address}]`).hostname.slice(1, -1);

/** The 4 bytes or 8 groups of an address; none if it is invalid. */
function groupsOf(address: string): number[] {
  if (/^\d+(\.\d+){3}$/.test(address)) return address.split(".").map(Number);
  try {
    const [head = [], tail = []] = shortest(address)
      .split("::")
      .map((part) => part.split(":").filter(Boolean));
    const zeros = Array<string>(8 - head.length - tail.length).fill("0");
    return [...head, ...zeros, ...tail].map((group) => Number.parseInt(group, 16));
  } catch {
    return [];
  }
}

/** The network of `ADDRESS/PREFIX`, such as `10.1.1.0/24`; empty if the text is invalid. */
export function subnetOf(cidr: string): string {
  const [, address = "", digits] = /^([\da-f:.]+)\/(\d+)$/i.exec(cidr.trim()) ?? [];
  const [groups, prefix] = [groupsOf(address), Number(digits)];
  const bits = groups.length * 2;
  if (!bits || prefix > bits * groups.length || groups.some((group) => group >= 2 ** bits)) return "";
  const masked = groups.map((group, index) => group - (group % 2 ** Math.max(0, (index + 1) * bits - prefix)));
  return `${bits === 8 ? masked.join(".") : shortest(masked.map((group) => group.toString(16)).join(":"))}/${prefix}`;
}

/** The first of these addresses that is in a network, without its prefix. */
export function addressIn(network: string, cidrs: readonly string[]): string | undefined {
  const subnet = subnetOf(network);
  const addresses = subnet ? cidrs.map((cidr) => cidr.split("/")[0]) : [];
  return addresses.find((address) => subnetOf(`${address}/${subnet.split("/")[1]}`) === subnet);
}

/** The networks in which each of the nodes has an address. */
export const commonSubnets = (nodes: string[][]): string[] =>
  [...new Set(nodes[0]?.map(subnetOf))].filter((subnet) => nodes.every((cidrs) => addressIn(subnet, cidrs)));
