// What a display and a terminal have in common.

/** The reply of `CreateConsoleTicket`. */
export interface Ticket {
  ticket: string;
  password: string;
  user: string;
}

/** The user's choices for all consoles. */
export interface Preferences {
  scale: boolean;
  screenReader: boolean;
}

/** A key or a combination in the Keys menu. */
export interface Shortcut {
  label: string;
  press(): void;
}

/** Shows a console in an element. It outlives its connections, and keeps their last output. */
export interface Viewer {
  /** Takes over a socket that is connecting, and returns the function that gives it up. */
  attach(socket: WebSocket, ticket: Ticket, connected: () => void): () => void;
  configure(preferences: Preferences): void;
  focus(): void;
  shortcuts: (Shortcut | "-")[];
  /** Throws, before it types anything, if the text has a character that it cannot type. */
  type(text: string, stop: AbortSignal): Promise<void>;
  dispose(): void;
}

/** Creates a viewer; `label` is the accessible name of its input. */
export type CreateViewer = (element: HTMLElement, label: string) => Viewer;

/** The combination that moves the focus out of a console. */
export const LEAVE_KEYS = "Ctrl+Shift+X";

/** Whether an event is that of `LEAVE_KEYS`. */
export const isLeaveKey = (event: KeyboardEvent): boolean =>
  event.ctrlKey && event.shiftKey && !event.altKey && (event.key.toLowerCase() === "x" || event.code === "KeyX");
