// Links to guests and nodes.
import { findGuest, guestLabel } from "../state/resources.js";
import { href } from "../state/router.js";

/** A link to a guest, or its VMID if the guest is gone or hidden. */
export function GuestLink({ vmid }: { vmid: number }) {
  const guest = findGuest(vmid);
  return guest ? <a href={href.guest(vmid)}>{guestLabel(guest)}</a> : <span>{vmid}</span>;
}

/** A link to a node. */
export const NodeLink = ({ name }: { name: string }) => (name ? <a href={href.node(name)}>{name}</a> : null);
