// Settings that this browser remembers.
import { type Signal, signal } from "@preact/signals";

/** A signal that is kept in local storage. The first of `values` is the default. */
export function preference<T extends string>(key: string, values: readonly [T, ...T[]]): Signal<T> {
  const state = signal(values.find((value) => value === localStorage.getItem(key)) ?? values[0]);
  state.subscribe((value) => (value === values[0] ? localStorage.removeItem(key) : localStorage.setItem(key, value)));
  return state;
}

/** A signal that follows a media query. */
export function media(query: string): Signal<boolean> {
  const list = matchMedia(query);
  const state = signal(list.matches);
  list.addEventListener("change", () => {
    state.value = list.matches;
  });
  return state;
}

/** Whether the window is as narrow as a phone. */
export const narrow = media("(max-width: 760px)");
/** Whether the window, such as a tablet's, has too little room beside the tree for the columns of a table. */
export const compact = media("(max-width: 1000px)");
/** Whether the window has room for all columns of a guest list. */
export const wide = media("(min-width: 1440px)");
