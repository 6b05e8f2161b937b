// The light or dark theme.
import { computed, effect } from "@preact/signals";

import { media, preference } from "./preferences.js";

/** The user's choice. */
export const theme = preference("theme", ["system", "light", "dark"]);
const systemIsDark = media("(prefers-color-scheme: dark)");

/** Whether the dark theme is in effect. */
export const dark = computed(() => (theme.value === "system" ? systemIsDark.value : theme.value === "dark"));

effect(() => {
  document.documentElement.dataset.theme = dark.value ? "dark" : "light";
});
