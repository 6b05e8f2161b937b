/** Keeps the retry of a creation from creating a second guest. The server accepts each VMID once, so it is the key. */
import { isUncertain, reasonOf } from "../../api/errors.js";

/** The steps of a creation. */
export interface Attempt {
  /** The name of the guest, by which a retry is recognized, even after a reload of the page. */
  name: string;
  /** The VMID that the user entered; 0 for the next free one. */
  vmid: number;
  nextVmid: () => Promise<number>;
  create: (vmid: number) => Promise<unknown>;
  /** The guest that has a VMID. */
  find: (vmid: number) => Promise<{ name: string; lock: string } | undefined>;
}

/** Creates a guest, unless an earlier attempt whose outcome was unknown has done so. */
export async function createOnce(
  attempt: Attempt,
  memory: Pick<Storage, "getItem" | "setItem" | "removeItem">,
): Promise<{ vmid: number; isRepeated: boolean }> {
  const key = `creating:${attempt.name}`;
  const earlier = Number(memory.getItem(key));
  const vmid = attempt.vmid || earlier || (await attempt.nextVmid());
  memory.setItem(key, String(vmid));
  try {
    await attempt.create(vmid);
  } catch (error) {
    const isRetry = vmid === earlier;
    if (!isRetry || reasonOf(error) !== "GUEST_EXISTS") {
      if (!isRetry && !isUncertain(error)) memory.removeItem(key);
      throw error;
    }
    const guest = await attempt.find(vmid);
    if (!guest || guest.lock === "create" || guest.lock === "clone")
      throw new Error(
        `Guest ${vmid} is being created, probably by the earlier attempt. Retry when its task has ended.`,
      );
    memory.removeItem(key);
    // Under another name, the VMID went to somebody else.
    return guest.name === attempt.name ? { vmid, isRepeated: true } : createOnce(attempt, memory);
  }
  memory.removeItem(key);
  return { vmid, isRepeated: false };
}
