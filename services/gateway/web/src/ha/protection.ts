// HA's verdict on a guest in words. The pages derive no verdict of their own.
import { type Protection, Protection_State as State } from "../../gen/quorate/ha/v1/ha_pb.js";
import type { Tone } from "../ui/index.js";

/** A verdict, or undefined while it is not known. */
export type Verdict = Pick<Protection, "state"> | undefined;

const WORDS: Record<State, [Tone, string]> = {
  [State.PROTECTED]: ["good", "Protected"],
  [State.UNPROTECTED]: ["warn", "Not protected"],
  [State.PENDING]: ["busy", "Protection pending"],
  [State.RECOVERING]: ["warn", "Recovering"],
  [State.BLOCKED]: ["bad", "Blocked"],
  [State.ERROR]: ["bad", "Error"],
  [State.STOPPED]: ["off", "Stopped"],
  [State.IGNORED]: ["off", "Ignored"],
  [State.UNKNOWN]: ["warn", "Unknown"],
  [State.UNSPECIFIED]: ["off", "Unknown"],
};

/** The tone and the text of a verdict. */
export const describeProtection = (verdict: Verdict): [Tone, string] =>
  WORDS[verdict?.state ?? State.UNSPECIFIED] ?? WORDS[State.UNKNOWN];

/** Whether HA does not give a guest what was requested for it, and that does not end within moments. */
export const needsAttention = (verdict: Verdict): boolean => ["warn", "bad"].includes(describeProtection(verdict)[0]);

/** Whether HA restarts the guest on another node if its own is lost. */
export const failsOver = (verdict: Verdict): boolean =>
  verdict?.state === State.PROTECTED || verdict?.state === State.RECOVERING;

/** How many guests have each verdict, such as "1 protected, 2 blocked". */
export function tally(verdicts: Verdict[]): string {
  const counts = new Map<string, number>();
  const rank = (verdict: Verdict) => verdict?.state || State.UNKNOWN;
  for (const verdict of [...verdicts].sort((a, b) => rank(a) - rank(b))) {
    const text = describeProtection(verdict)[1].toLowerCase();
    counts.set(text, (counts.get(text) ?? 0) + 1);
  }
  return [...counts].map(([text, number]) => `${number} ${text}`).join(", ");
}
