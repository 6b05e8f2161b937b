// Holds on to a guest for a dialog that knows only its VMID.
import { useRef } from "preact/hooks";

import type { GuestResource } from "../../gen/quorate/usage/v1/usage_pb.js";
import { findGuest } from "./resources.js";

/** The guest that had this VMID when the dialog first showed it. A later guest does not take its place. */
export function useSeenGuest(vmid: number): GuestResource | undefined {
  const seen = useRef<GuestResource | undefined>(undefined);
  const current = findGuest(vmid);
  if (seen.current?.vmid !== vmid || (current && current.incarnation === seen.current.incarnation))
    seen.current = current;
  return seen.current;
}
