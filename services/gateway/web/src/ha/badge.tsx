// HA's verdict on a guest, in the head of its page and in lists.
import type { GuestProps } from "../state/resources.js";
import { Badge } from "../ui/index.js";
import { describeProtection } from "./protection.js";
import { protectionOf } from "./verdicts.js";

/** The badge. A `brief` one has no text for a protected guest, so that the others stand out in a list. */
export function HaBadge({ guest, brief }: GuestProps & { brief?: boolean }) {
  const protection = protectionOf(guest);
  const [tone, text] = describeProtection(protection);
  const isPlain = !protection || (brief && tone === "good");
  return <Badge tone={tone}>{isPlain ? "HA" : `HA: ${text.toLowerCase()}`}</Badge>;
}
