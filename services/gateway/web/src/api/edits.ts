// Reduces a form to what the user changed, so that saving it keeps what others have changed since it was opened.

const isSame = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);

/** The fields of `edited` that differ from `seen`. */
export function changedFields<V extends object>(seen: NoInfer<V>, edited: V): Partial<V> {
  const changed = Object.entries(edited).filter(([name, value]) => !isSame(value, seen[name as keyof V]));
  return Object.fromEntries(changed) as Partial<V>;
}

/** The `current` list with the items that the user added to `seen`, and without those that the user removed. */
export function rebasedList<T>(seen: T[], edited: T[], current: T[]): T[] {
  const kept = current.filter((item) => edited.includes(item) || !seen.includes(item));
  return [...kept, ...edited.filter((item) => !seen.includes(item) && !current.includes(item))];
}

/** The `current` values with the user's changes, for a setting that the API replaces as a whole. Lists are sets. */
export function rebased<V extends object>(seen: NoInfer<V>, edited: V, current: NoInfer<Partial<V>>): V {
  const result = { ...edited, ...current };
  for (const name of Object.keys(changedFields(seen, edited)) as (keyof V)[]) {
    const [before, after, now] = [seen[name], edited[name], current[name]];
    const areLists = Array.isArray(before) && Array.isArray(after) && Array.isArray(now);
    result[name] = (areLists ? rebasedList(before, after, now) : after) as (typeof result)[keyof V];
  }
  return result;
}

/** The current state of the object that a dialog edits. Throws if it is gone. */
export function existing<T>(found: T | undefined): T {
  if (found === undefined) throw new Error("Somebody else has removed this in the meantime, so nothing was saved.");
  return found;
}
