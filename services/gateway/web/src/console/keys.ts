// Keys of a US keyboard, for typing text into a display.

/** An X11 keysym, and the `KeyboardEvent.code` of the physical key. */
export type Key = [keysym: number, code: string];

/** The keys that type no character. */
export const KEYS = {
  ctrl: [0xffe3, "ControlLeft"],
  alt: [0xffe9, "AltLeft"],
  shift: [0xffe1, "ShiftLeft"],
  windows: [0xffeb, "MetaLeft"],
  enter: [0xff0d, "Enter"],
  tab: [0xff09, "Tab"],
  escape: [0xff1b, "Escape"],
  backspace: [0xff08, "Backspace"],
  delete: [0xffff, "Delete"],
} satisfies Record<string, Key>;

/** F1 to F12. */
export const functionKey = (number: number): Key => [0xffbd + number, `F${number}`];

/** Each key's characters, without and with Shift. */
const LAYOUT: [code: string, characters: string][] = [
  ...[..."abcdefghijklmnopqrstuvwxyz"].map((c): [string, string] => [`Key${c.toUpperCase()}`, c + c.toUpperCase()]),
  ...[...")!@#$%^&*("].map((shifted, digit): [string, string] => [`Digit${digit}`, `${digit}${shifted}`]),
  ...Object.entries({ Space: " ", Backquote: "`~", Minus: "-_", Equal: "=+", BracketLeft: "[{", BracketRight: "]}" }),
  ...Object.entries({ Backslash: "\\|", Semicolon: ";:", Quote: "'\"", Comma: ",<", Period: ".>", Slash: "/?" }),
];

const CHORDS = new Map<string, Key[]>([
  ["\n", [KEYS.enter]],
  ["\t", [KEYS.tab]],
]);
for (const [code, characters] of LAYOUT) {
  for (const [index, character] of [...characters].entries()) {
    const key: Key = [character.charCodeAt(0), code];
    CHORDS.set(character, index === 0 ? [key] : [KEYS.shift, key]);
  }
}

/** For each character of a text, the keys to hold together. Throws for a character that no key has. */
export function chordsOf(text: string): Key[][] {
  return [...text.replace(/\r\n?/g, "\n")].map((character) => {
    const chord = CHORDS.get(character);
    if (!chord) throw new Error(`A US keyboard has no key for ${JSON.stringify(character)}. Nothing was typed.`);
    return chord;
  });
}
