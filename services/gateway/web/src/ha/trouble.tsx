// HA's verdict on a guest with its cause and remedy.
import type { Protection } from "../../gen/quorate/ha/v1/ha_pb.js";
import { sentence } from "../api/errors.js";
import type { GuestProps } from "../state/resources.js";
import { millis, Notice, Status, when } from "../ui/index.js";
import { describeProtection, needsAttention } from "./protection.js";
import { protectionOf } from "./verdicts.js";

function headline(protection: Protection | undefined): string {
  const text = describeProtection(protection)[1];
  return protection?.since ? `${text} since ${when(millis(protection.since))}` : text;
}

const explanation = ({ reason, remedy }: Protection) => [reason, remedy].filter(Boolean).map(sentence).join(" ");

/** The verdict on a resource, for a table or a dialog. */
export function ProtectionState({ protection }: { protection: Protection | undefined }) {
  return (
    <>
      <Status tone={describeProtection(protection)[0]}>{headline(protection)}</Status>
      {protection?.reason && <div class="muted ha-note">{explanation(protection)}</div>}
    </>
  );
}

/** A warning on a guest's own page; nothing unless its verdict needs attention. */
export function HaTrouble({ guest }: GuestProps) {
  const protection = protectionOf(guest);
  if (!protection || !needsAttention(protection)) return null;
  return (
    <Notice tone={describeProtection(protection)[0]} title={`High availability: ${headline(protection)}.`}>
      {explanation(protection)}
    </Notice>
  );
}
