// The part of noVNC's API that the display uses. The package has no types.
declare module "@novnc/novnc" {
  /** One connection to a VNC server, drawn into `target`. */
  export default class RFB extends EventTarget {
    constructor(target: HTMLElement, channel: WebSocket, options: { credentials: { password: string } });
    background: string;
    scaleViewport: boolean;
    disconnect(): void;
    focus(options?: FocusOptions): void;
    sendKey(keysym: number, code: string, down: boolean): void;
  }
}
